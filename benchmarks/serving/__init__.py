"""A stage's memory: planned against resident bytes, and the expert cache."""
