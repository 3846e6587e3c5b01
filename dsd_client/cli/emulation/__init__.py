"""Local node processes and emulated network links, for the demo and for benchmarks.

Start at `local_swarm.py`, which runs a swarm on this machine. `link.py` is a loopback proxy that adds latency, and
`linked_swarm.py` puts each node behind one.

Emulations that are not installed with DSD are in `testbed/emulation/`.
"""
