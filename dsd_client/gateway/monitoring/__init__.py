"""The gateway's metrics, its readiness probe, and its reports of the swarm's status.

Start at `metrics.py`, which has the Prometheus metrics. They never contain the text of a prompt or a completion. `readiness.py`
answers the readiness probe, `swarm_view.py` describes the swarm to dashboards, and `home_report.py` describes it to `dsd up`.
"""
