"""Mutual TLS by peer id: certificates, their roots, and trust on first use.

Start at `certificates.py`, which explains how peers authenticate without an authority. `leaf.py` and `trust_anchor.py` create
the certificates, and `known_peers.py` pins each address to the first peer id seen there.
"""
