"""A node: one span of a model's layers, served to the swarm.

Start at `node.py`, which takes a node through the phases in `phase.py`. `model_planner.py` and `placement/` choose its layers,
`span_loader.py` loads them, and `span_watch.py` ends their service. `stage/` computes the frames that `rpc/` receives, within
`limits/`. `membership/`, `reachability/`, `relay/`, `sharing/` and `switching/` are its part in the swarm.

`shortage.py` handles reloading after another program has held the GPU. `second_node.py` controls the node of a second model
that stays loaded. A node measures the free memory only while that second node is down, or else adds back what it has taken
(`placement/serving_plan.py`).

A node without a span still gossips, relays, and expires the prompts on its disk (`prefix_expiry.py`).
"""
