"""The client of a swarm: it routes requests of token ids to pipelines, and decodes them with speculation.

Start at `client.py`, which has `SwarmClient`, and `config.py`, which has its configuration. A request is routed by `peers/`,
and decoded by `session/` with drafts from `drafters/`. `failover/` decides what happens when a stage is lost, and `plugins/`
runs a program's own acceptance rule, importance signal and drafter.
"""
