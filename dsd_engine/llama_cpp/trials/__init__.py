"""Trial loads with blank or random weights, which tell before a download whether a model runs here, and how fast.

Start at `dry_run.py`, which learns whether llama.cpp loads a model. `device_speeds.py` times each device, and
`random_model.py` writes a model with random weights in the usual quantised types.
"""
