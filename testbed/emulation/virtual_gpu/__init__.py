"""A virtual GPU for Linux, on which DSD serves models of true size. tests/faults/README.md says what that proves.

Start at `rig.py`, which puts the parts together. `backend/` is a ggml backend that computes nothing, `card.py` controls it and
reads its counts, and `hollow_model.py` writes sparse model files for it. `machine.py` puts cards into a machine, and `swarm.py`
runs DSD's commands on such machines.
"""
