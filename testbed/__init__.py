"""The test bed of tests and benchmarks: emulated stages, GPUs and networks, and whole swarms on a virtual clock.

It imports neither of them, and is not installed with DSD.

Start at `simulation/`, which runs real nodes and clients on a virtual clock. `emulation/` stands in for GPUs and links,
`machines/` runs real processes as separate machines, `placement/` draws random homes, and `reference/` runs llama.cpp alone for
comparison. `training/` trains the toy model.
"""

import dsd_core.network  # noqa: F401  It silences gRPC's own log, which works only before gRPC is imported.
