"""The pure decision logic of speculative decoding over token trees. It uses no clock, randomness, sockets or tensors.

The papers' three ideas are in these files:

    DSD (arXiv 2511.11733)         a block of drafts is verified in one round across all stages   `schedules/blocking.py`
    DSI (arXiv 2405.14105)         pipelined speculation: drafting overlaps verification          `schedules/pipelined_trees.py`
    semantic importance (of DSD)   drafts that are not key tokens may be accepted as near misses  `acceptance/importance.py`

Start at `frames.py`, which has the two messages. Then read `tree.py`, and `session.py`, whose `step(event, now)` returns
actions. `dsd_client/swarm/session/driver.py` performs them. `drafting/` supplies the drafts, and `sampling/` the verdicts.

`ahead/` lets a node with the whole model decode without waiting for its client.

`lane.py` sends a prompt in chunks, and `lanes.py` has replicas, standby and failover. `send_ahead.py` is the client's side of
asynchronous scheduling (late inputs). `stage_tree.py` is a stage's copy of the tree, and `compact_tree.py` keeps host work from
growing with the conversation. `prefix_hashes.py` and `prefix_tree.py` serve prefix caching, `costs.py` has the cost curves,
`images.py` the positions for M-RoPE, and `audit.py` the policy of audits.

A draft commits only if it equals the verdict, unless the user asked for relaxed acceptance. Verdicts may arrive twice or out of
order.
"""
