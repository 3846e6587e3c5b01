"""The plan of a model for some machines, for `dsd plan`, `dsd models`, `dsd use` and the page. Start at `swarm_plan.py`."""
