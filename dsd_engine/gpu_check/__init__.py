"""The self-test of a GPU that `setup` and `doctor` run."""
