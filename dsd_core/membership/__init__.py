"""Swarm membership as a pure state machine, with no clock, randomness or sockets of its own."""
