"""Compares the speed and accuracy of decoding modes, for `dsd-client bench` and the benchmarks."""
