"""The client's side of a draft model that runs whole draft requests in its worker process (`worker/draft_server.py`)."""
