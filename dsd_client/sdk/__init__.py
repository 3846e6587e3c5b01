"""The public Python API, which adds history, tools, retries and batches to the requests of `dsd_client/swarm/client.py`.

Start at `client.py`, which implements each call of `Client`. `sync_client.py` derives the blocking `SyncClient` from it.
`chat_turn.py` runs the tool loop, `retries.py` repeats a request after a temporary error, and `batch.py` maps requests over
many inputs.
"""
