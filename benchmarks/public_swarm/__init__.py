"""A public swarm of volunteers on three continents."""
