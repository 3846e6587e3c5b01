"""The inputs of memory planning: the devices' memory, and the model's footprint.

Start at `footprint.py`, which sizes a model from its header, and `machine.py`, which gives the budgets. The planning itself
is in `dsd_core/planning/memory/`. `offload.py` does the offloading of layers and experts. `hollow_loads.py` loads a
span without its weights, and `shared_gpus.py` tells how much of a GPU another program holds.
"""
