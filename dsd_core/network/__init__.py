"""Connections between peers: identities, mutual TLS, gRPC channels and join tokens."""

import os

# Silence gRPC's own logging to stderr. Relevant failures arrive as exceptions.
os.environ.setdefault("GRPC_VERBOSITY", "NONE")
