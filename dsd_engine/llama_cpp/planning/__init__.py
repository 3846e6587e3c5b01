"""The inputs of memory planning: the devices, their speed and memory, and the model's footprint.

Start at `footprint.py`, which sizes a model from its header, and `machine.py`, which gives the budgets. The planning itself
is in `dsd_core/planning/memory/`. `offload.py` does the offloading of layers and experts. `dry_run.py` learns
before a download whether llama.cpp loads a model, and `shared_gpus.py` tells how much of a GPU another program holds.
"""
