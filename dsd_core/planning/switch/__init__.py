"""Switching a private swarm to another model."""
