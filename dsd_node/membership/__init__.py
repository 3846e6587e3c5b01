"""A node's swarm membership: peer discovery, gossip and its own peer record.

Start at `gossip.py`, the I/O shell around `dsd_core/membership/`, with its RPCs in `gossip_calls.py`. `swarm_membership.py`
joins through seeds or the LAN (`lan.py`), `own_record.py` holds what the node advertises, and `peer_service.py` answers peers.
"""
