"""Trains an EAGLE-3 draft head (Li et al., arXiv 2503.01840) for the embedded target.

Start at `__main__.py`, which has the stages of the training. `traces.py` records the data, `head.py` defines the head, and
`export.py` writes it as a GGUF file.
"""
