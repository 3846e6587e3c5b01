"""`dsd service`: starts `dsd up` at login, with the platform's own service manager.

Start at `installation.py`. `manager.py` has the interface that `systemd.py`, `launchd.py` and `task_scheduler.py` implement for
Linux, macOS and Windows.
"""
