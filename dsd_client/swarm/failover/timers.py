"""The base times of a client, from which its other deadlines and intervals derive. A time with one use stands beside that."""

POLL_SECONDS = 0.5
"""The pause between two looks at a swarm while somebody waits for it to change."""
PROBE_WAIT_SECONDS = 1.0
"""How long a request waits to find a stage or a drafter that it may not need."""
SIDE_CALL_SECONDS = 2.0
"""The deadline of a call that the client can do without, such as a cache lookup or an audit's report."""
MODEL_LIST_SECONDS = 3.0
"""How long a user waits for what peers know about models. Open WebUI waits 10 s for a list of them."""
BLIP_SECONDS = 5.0
"""How long a connection or a queue may be out of order before that counts. TCP takes that long to recover from a short drop."""
RESELECT_SECONDS = 10.0
"""How often a request without a pipeline searches in full. In a large swarm, that fetches the whole peer list."""
RECHECK_SECONDS = 15.0
"""How often a client in use looks for changes that nobody announces: revocations, and a faster pipeline."""
UNWATCHED_SECONDS = 20.0
"""The longest pause between two looks at a swarm in which no machine can have returned and left again.

A waiting request's pauses are shorter.
"""
CAPACITY_RETRY_SECONDS = 30.0
"""When to ask again for KV cache that shows no sign of becoming free."""
IDLE_CALL_SECONDS = 60.0
"""How often an idle client calls a peer."""
SETTLE_SECONDS = 60.0
"""How long a fault affects what comes after it. Peers may advertise its round trips for that long, or refuse after a repair."""
MEASUREMENT_TTL_SECONDS = 300.0
"""How long what was costly to learn about a stage is reused, such as its latency or its quota."""
