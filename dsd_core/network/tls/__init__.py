"""Mutual TLS by peer id: certificates, their roots, and trust on first use."""
