"""Swarm membership as a pure state machine, with no clock, randomness or sockets of its own.

Start at `membership.py`, which has the gossip protocol and its failure detection. `record.py` defines the signed peer record,
and `table.py` keeps the latest one of each peer. `host_quotas.py` keeps one host from filling that table. `orders.py` has the
founder's order. `dsd_node/membership/gossip.py` is the shell that does the I/O.
"""
