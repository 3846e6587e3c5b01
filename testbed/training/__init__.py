"""Training and evaluation of the embedded target and drafter. Neither nodes nor clients import this package.

Start at `train.py`, which trains both on the data of `corpus.py`. `evaluate.py` prints the figures of the model card,
`dsd_engine/weights/toy_model/README.md`. `eagle/` trains the target's draft head.
"""
