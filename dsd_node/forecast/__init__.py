"""The plan of a model for some machines, for `dsd plan`, `dsd models`, `dsd use` and the page.

Start at `swarm_plan.py`, which runs the nodes' own planner and choice of split (`dsd_core/planning/`) without loading anything.
`machines.py` describes the machines, and `wording.py` puts the result into words. `longer_context.py` and `faster_context.py`
find the settings that trade speed against context.
"""
