"""Speculation on real models: live over emulated links, and replayed from recordings in virtual time."""

from benchmarks.real_models.command import main

__all__ = ["main"]
