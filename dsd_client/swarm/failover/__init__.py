"""Retries and failover as pure state machines: how a client judges stages, and how a request finds another pipeline.

Start at `search.py`, which decides which pipeline to try, whether to queue or wait, and when to give up. `health.py` holds what
the client believes about stages and hops. `budget.py` bounds a request's total wait, and `dsd_core/planning/absence.py` decides
between waiting for an absent machine and replacing it.

`dsd_client/swarm/session/lane_source.py` performs the actions. `dsd_core/speculation/lanes.py` moves a session to its new lane.
"""
