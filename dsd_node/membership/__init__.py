"""A node's swarm membership: peer discovery, gossip, its own peer record and its choice of layers."""
