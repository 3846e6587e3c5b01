"""A node's swarm membership: peer discovery, gossip and its own peer record."""
