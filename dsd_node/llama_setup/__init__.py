"""Detects GPUs, and installs and tests the llama.cpp build for them, or else for the CPU.

Start at `install.py`, which has the steps of `dsd-node setup`. `hardware.py` finds the GPUs, `release.py` chooses an archive,
and `self_test.py` must pass before the build is used.
"""
