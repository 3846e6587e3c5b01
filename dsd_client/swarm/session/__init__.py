"""The asyncio shell around a decoding session: it performs the session's actions and streams the output.

Start at `driver.py`, which connects `dsd_core/speculation/session.py` to the stages and the drafter. `opening.py` and
`setup.py` build a session, and `output_stream.py` turns its tokens into text.

`lane_source.py` opens lanes and performs the failover that `dsd_client/swarm/failover/` decides. `queueing.py` waits for KV
cache, and `waiting.py` for a pipeline. `prefix_index.py`, `prefix_lookup.py` and `prefix_tracker.py` are the client's side of
prefix caching. `auditing.py` runs audits, `retrial.py` settles their disputes, and `relaxation.py` configures relaxed
acceptance.
"""
