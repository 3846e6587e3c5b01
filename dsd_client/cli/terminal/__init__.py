"""Terminal input and output of the commands `chat`, `generate` and `status`.

Start at `screen.py`, which prints plain text to any stream and live Markdown to a terminal. `keyboard.py` reads the user's
lines. `status_summary.py` and `status_table.py` show the state of a swarm.
"""
