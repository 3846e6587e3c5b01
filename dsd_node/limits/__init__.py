"""Admission control of a stage: the KV cache budget, queueing, preemption and per-peer quotas.

Start at `admission.py`, the state machine that admits, preempts, suspends and drains sessions. `kv_budget.py` says which
sessions fit, and `kv_queue.py` queues the others. `quotas.py` bounds each peer. The shell is `dsd_node/stage/kv_waits.py`, and
the client's side is `dsd_client/swarm/session/queueing.py`.

The owner's limits are decided in `pause_policy.py`, from `dsd pause`, `hours.py`, `traffic.py` and the battery.
"""
