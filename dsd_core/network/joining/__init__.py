"""Finding a swarm: join codes and tokens, mDNS, and the first contact with a seed.

Start at `first_contact.py`. A join code (`join_code.py`) gives a private swarm's secret, and `mdns.py` finds that swarm's nodes
on the LAN. A join token (`join_token.py`) carries the addresses of seed peers.
"""
