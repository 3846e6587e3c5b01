"""Local node processes and emulated network links, for the demo and for benchmarks."""
