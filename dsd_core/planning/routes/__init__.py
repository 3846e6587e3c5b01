"""Routing: which of the swarm's pipelines a session uses."""
