"""Routing: which of the swarm's pipelines a session uses.

Start at `routing.py`, which finds the pipeline with the lowest predicted latency. `load.py` adds the cost of other requests,
for load balancing, and `nearby.py` finds nearby nodes from measured round trips. `decode_ahead.py` prices a node that holds
the whole model, and `token_times.py` checks its claim. `dsd_client/swarm/peers/` supplies the inputs.
"""
