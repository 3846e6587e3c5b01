"""Code shared by nodes and clients."""
