"""The public Python API, which adds history, tools, retries and batches to the requests of `dsd_client/swarm/client.py`.

Start at `client.py`, which implements each call of `Client`. `sync_client.py` derives the blocking `SyncClient` from it.
`connection.py` connects on demand and retries, `tool_loop.py` runs a chat's rounds of tool calls, each of which is a turn in
`chat_completion.py`, and `batch.py` maps requests over many inputs.
"""
