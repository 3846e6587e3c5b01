"""The one owner of DSD's stored files: which of them are in use, and their deletion.

Start at `deletion.py`, the only place that deletes what DSD has stored. `in_use.py` decides which span files must stay, by the
locks of `lease.py`.
"""
