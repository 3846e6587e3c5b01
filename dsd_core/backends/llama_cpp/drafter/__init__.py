"""A draft model that runs whole draft requests inside its worker process: `client.py` asks, and `server.py` drafts."""
