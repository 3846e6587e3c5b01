"""The boundary between a worker process and its parent: the messages and formats that both use, and the parent's handle.

Start at `process.py`, which sends one request at a time and survives the worker's crashes. `messages.py` has the format on the
pipes, `requests.py` and `replies.py` the typed fields, and `pass_plan.py` the plan of a forward pass.
"""
