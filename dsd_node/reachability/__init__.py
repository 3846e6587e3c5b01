"""NAT traversal: dial-back tests, UPnP port mapping, and the fallback to a relay.

Start at `monitor.py`, which keeps a node reachable by the first of those ways that works. `dial_back.py` asks peers to dial the
node, and `port_mapping.py` maps a port on the router. Relays are in `dsd_node/relay/`, and hole punching is in
`dsd_core/network/punching/`.
"""
