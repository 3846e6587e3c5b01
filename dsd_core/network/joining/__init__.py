"""Finding a swarm: join codes and tokens, mDNS, and the first contact with a seed."""
