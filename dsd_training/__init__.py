"""Training and evaluation of the embedded target and drafter. Neither nodes nor clients import this package."""
