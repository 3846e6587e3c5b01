"""Layer placement for pipeline parallelism: which node serves which span, and when a node moves.

Start at `split_choice.py`, which chooses the split of the fastest pipeline. `splits.py` and `orders.py` find the order and the
cuts, `hops.py` prices the links, and `context_choice.py` prices the context. `overlap.py` counts the gain of
drafting on a stage's device. `teams.py` forms further pipelines, and `placement.py` places a machine by itself.

`rebalancing.py` decides on moves, which `dsd_node/placement/moves.py` performs. `continuity.py` keeps the model served
meanwhile. `absent_stages.py` prices a split without a lost stage.
`sample.py` does the peer sampling for the clients of a large swarm.
"""
