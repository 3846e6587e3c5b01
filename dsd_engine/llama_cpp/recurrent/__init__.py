"""Hybrid and recurrent models on llama.cpp: the rollback of recurrent states by snapshots, checkpoints and replay.

Start at `pool.py`, which says what llama.cpp can do with a state. `states.py` places a session's states in its token tree,
`planner.py` plans the passes, and `../kv_manager/recurrent.py` saves and restores them. `dsd_client/chat/boundaries.py`
chooses the places for checkpoints, and `dsd_node/stage/replay.py` schedules a replay.

A hybrid's checkpoints lie at the same tokens on every stage, whatever the sizes of its passes (`checkpoints.py`).

A session that starts alone gets the cells and snapshots of its layout, whatever ran before, provided that their memory is still
free (`../sizing/`). A crowded session regains them when it next grows, if RAM can take a copy of its KV cache.
"""
