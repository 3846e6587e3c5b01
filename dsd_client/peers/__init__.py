"""Peer discovery and routing: finds a swarm's peers, probes them and selects a pipeline."""
