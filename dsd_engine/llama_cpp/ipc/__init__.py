"""The boundary between a worker process and its parent: the messages and formats that both use, and the parent's handle."""
