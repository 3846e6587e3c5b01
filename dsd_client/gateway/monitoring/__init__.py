"""The gateway's readiness probe, and its reports of the swarm's status.

Start at `readiness.py`, which answers the probe. `swarm_view.py` describes the swarm to dashboards, and `home_report.py`
describes it to `dsd up`.
"""
