"""A stage's memory and batches: planned against resident bytes, the expert cache, and PyTorch's shared passes."""
