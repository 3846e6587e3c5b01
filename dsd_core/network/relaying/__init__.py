"""Forwarded TCP connections: their bytes, their bandwidth cap, and where they came from.

Start at `forwarding.py`, which copies bytes with backpressure. `origins.py` remembers the source host of a forwarded call. The
relay that uses both is `dsd_node/relay/`.
"""
