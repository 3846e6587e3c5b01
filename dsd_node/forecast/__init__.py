"""What some machines would make of a model, for `dsd plan`, `dsd models`, `dsd use` and the page. Start at `swarm_plan.py`."""
