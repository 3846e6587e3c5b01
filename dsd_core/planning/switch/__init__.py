"""The decisions in switching a private swarm to another model.

Start at `switch_leader.py`, which decides for the founder, and then read `switch_follower.py`, which decides for each node.
`turns.py` shares the swarm among the models that requests wait for. `dsd_node/switching/` does the I/O, and lists the steps of
a switch.
"""
