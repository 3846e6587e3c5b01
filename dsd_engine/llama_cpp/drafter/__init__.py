"""The client's side of a GGUF draft model, which runs whole draft requests in its worker process.

Start at `client.py`. `request_queue.py` batches the requests of concurrent sessions, and `loading.py` borrows memory that
the node's KV cache does not need yet (`../loans/`). The worker's side is `../worker/draft_server.py`.
"""
