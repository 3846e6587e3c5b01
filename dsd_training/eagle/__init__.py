"""Trains an EAGLE-3 draft head (Li et al., arXiv 2503.01840) for the embedded target."""
