"""Speculation on real models, replayed from recordings in virtual time."""

from benchmarks.real_models.command import main

__all__ = ["main"]
