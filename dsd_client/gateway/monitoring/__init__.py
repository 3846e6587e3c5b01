"""What the gateway reports: metrics, readiness and the swarm's status."""
