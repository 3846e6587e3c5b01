"""The asyncio shell around a decoding session: it performs the session's actions and streams the output.

Start at `driver.py`, which connects `dsd_core/speculation/session.py` to the stages and the drafter. `opening.py` and
`setup.py` build a session, and `output_stream.py` turns its tokens into text.

`lane_source.py` opens lanes and performs the failover that `dsd_client/swarm/failover/` decides, and `open_lanes.py` watches
them. `queueing.py` waits for KV cache, and `waiting.py` for a pipeline. `prefix_*.py` are the client's side of prefix caching.
`auditing.py` schedules audits, `audit_checker.py` runs them, `audit_arbiter.py` judges a mismatch, and `retrial.py` settles
disputes. `relaxation.py` configures relaxed acceptance.
"""
