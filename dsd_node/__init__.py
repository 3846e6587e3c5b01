"""A node: one span of a model's layers, served to the swarm."""

import dsd_core  # noqa: F401 (makes old module paths importable)
