"""Real DSD processes on this host that stand for separate machines.

Start at `nodes.py`, which gives each node its own directories. `homes.py` runs `dsd up` with users who keep asking, and
`user.py` installs DSD as after a fresh clone.
"""
