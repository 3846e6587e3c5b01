"""Recorded drafts, the draft cache's ranking, and trimmed draft heads."""
