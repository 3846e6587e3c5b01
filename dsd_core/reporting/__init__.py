"""Puts the state of a swarm into words, so that nodes, clients and `dsd up` describe it alike."""
