"""`make gpu`: the proof of a CUDA machine, with both backends and random models that are sized to its card.

Start at `steps.py`, which lists the steps. `command.py` runs each in a process of its own, and `report.py` has their checks.
A step works on `rig.py`, with `card.py` and the models of `sizes.py`. `answers.py` judges what the servers write.
"""
