"""Peer discovery and routing: finds a swarm's peers, probes them and selects a pipeline.

Start at `swarm.py`, the client's entry point to a swarm. `roster.py` keeps the peer list, `pipeline_finder.py` probes the
stages, and `pipeline_choice.py` selects among them by the rules in `dsd_core/planning/routes/`. `load.py` does the
load balancing, and `transfer.py` chooses the activation compression of each link (`dsd_core/activations/`).

Every choice of a stage or a drafter asks `exclusions.py` whether that node is banned, revoked, untrusted, or a suspect
of an unsettled audit (`disputes.py`). A session with images uses only stages that support them, on every lane and in
audits (`pipeline_choice.py`).
"""
