"""Speculation on real models: live over emulated links, and replayed from recordings in virtual time."""
