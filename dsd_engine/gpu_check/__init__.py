"""The self-test of a GPU that `setup` and `doctor` run.

Start at `serving_check.py`, which compares a device with the CPU. `serving_script.py` has the passes that both compute, and
`random_hybrid.py` a tiny model that needs recurrent kernels and a draft head.
"""
