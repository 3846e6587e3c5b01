"""Weights from peers: hash lists, what a node offers, and verified downloads from several sources."""
