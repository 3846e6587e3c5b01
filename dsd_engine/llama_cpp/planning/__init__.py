"""The measurements before a span loads: the devices, their speed and memory, and the model's footprint.

Start at `footprint.py`, which sizes a model from its header, and `machine.py`, which gives the budgets. They are the inputs of
the memory planning in `dsd_core/planning/memory/`. `offload.py` does the offloading of layers and experts. `dry_run.py` learns
before a download whether llama.cpp loads a model, and `shared_gpus.py` tells how much of a GPU another program holds.
"""
