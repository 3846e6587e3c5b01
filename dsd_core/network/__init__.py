"""Connections between peers: identities, mutual TLS, gRPC channels and join tokens.

Start at `transport.py`, which connects and authenticates peers by the keys of `identity.py`. `tls/` builds the certificates,
`access/` decides who may call, and `joining/` finds a swarm. `links/` chooses a path to a peer, and `punching/` and `relaying/`
get past NATs. `status.py` carries errors over gRPC.

Connections are keyed by address and peer id, so claiming an address does not displace its owner.
"""

import os

# Silence gRPC's own logging to stderr. Relevant failures arrive as exceptions.
os.environ.setdefault("GRPC_VERBOSITY", "NONE")
