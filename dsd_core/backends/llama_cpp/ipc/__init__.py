"""The parent's side of a worker process: its start, its messages and its timeouts."""
