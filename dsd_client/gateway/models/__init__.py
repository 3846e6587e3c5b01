"""The models that the gateway serves: their names, loading, and following the swarm's switches."""
