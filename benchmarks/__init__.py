"""The benchmarks behind BENCHMARKS.md, grouped by subject. `python -m benchmarks --help` lists them."""

import dsd_core.network  # noqa: F401  It silences gRPC's own log, which works only before gRPC is imported.
