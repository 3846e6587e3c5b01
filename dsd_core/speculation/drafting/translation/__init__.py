"""Drafting with a model whose tokenizer differs from the target's. `guesser.py` explains the method."""
