"""The benchmarks behind BENCHMARKS.md, grouped by subject. `python -m benchmarks --help` lists them."""
