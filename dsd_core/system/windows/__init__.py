"""Windows functions that Python's standard library lacks. Import these modules only on Windows.

Start at `kernel.py`, which binds consoles, pipes, files and jobs. `acl.py` makes files private to their owner, and
`event_loop.py` gives asyncio millisecond timers.
"""
