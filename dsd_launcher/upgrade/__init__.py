"""`dsd upgrade`: builds the new version beside the installed one, and switches to it once it starts.

Start at `command.py`, which has the steps. `source.py` finds where the installation came from, and `environment.py` upgrades
and tests a copy of it.
"""
