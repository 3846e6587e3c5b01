"""The timeline of a round across all processes."""
