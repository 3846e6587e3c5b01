"""The choice of the model and the layers that a node serves, and its moves to other layers.

Start at `serving_plan.py`, which makes that choice by the rules in `dsd_core/planning/`. `speed_test.py` and `speed_watch.py`
measure the node's speed. `second_model.py` leaves memory for a second model, and `hand_over.py` lets a stopping node serve
until others have its layers. `user_round.py` predicts the round by which the draft model is sized.

In a move, running nodes change their spans, for example to give layers to a new machine:

    1. Decide. Each node computes the same split from the peer records, and goes on only if the move pays for itself
       (`dsd_core/planning/partition/rebalancing.py`). If no other pipeline would serve meanwhile, the move waits for an
       owner's `dsd rebalance` (`dsd_node/rebalance_order.py`).
    2. Propose. An idle node advertises its next span, and downloads it while it serves the old one (`moves.py`).
    3. Reload. Once all moving nodes are ready, each gives its requests 3 s, and loads the new span. If that fails, it
       returns to the old one (`dsd_node/node.py`).
    4. Resume. Requests fail over to another pipeline, or wait for the new one (`dsd_client/swarm/failover/search.py`).
"""
