"""Runs a model, and knows no session."""
