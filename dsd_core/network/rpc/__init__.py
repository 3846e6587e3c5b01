"""Calling a peer: pooled channels, typed stubs, and the deadline for writes.

Start at `shared_channels.py`, the pool of gRPC channels. `write_watchdog.py` asks a stage whether it is only slow before a
write to it times out. The services are in `dsd_node/rpc/`.
"""
