"""Calling a peer: pooled channels, typed stubs, and the deadline for writes."""
