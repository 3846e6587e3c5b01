"""Semantic importance, and the acceptance rules that relax verification."""
