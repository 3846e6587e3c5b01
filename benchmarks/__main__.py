"""Run the benchmarks.

python -m benchmarks            run all that need neither input files nor other programs; takes hours
python -m benchmarks NAME ...   run one; NAME --help lists its options
"""

import asyncio
import sys
from importlib import import_module

from benchmarks.interpreter import describe_python
from dsd_core.cli.command import INTERRUPTED, TERMINATED, cancelled_by_sigterm

MODULES = {
    "ablation": "benchmarks.speculation.ablation",
    "absences": "benchmarks.placement.absences",
    "batch": "benchmarks.two_machines.batch",
    "batching": "benchmarks.serving.batching",
    "by_hand": "benchmarks.placement.by_hand",
    "chart": "benchmarks.chart",
    "communication": "benchmarks.papers.communication",
    "devices": "benchmarks.devices",
    "distance": "benchmarks.speculation.distance",
    "embeddings": "benchmarks.embeddings.embeddings",
    "eviction": "benchmarks.eviction.replay",
    "expert_cache": "benchmarks.serving.expert_cache",
    "features": "benchmarks.features.command",
    "fit_ranking": "benchmarks.drafts.fit_ranking",
    "gpu": "benchmarks.gpu.command",
    "kv_error": "benchmarks.acceptance.kv_error",
    "margins": "benchmarks.acceptance.margins",
    "memory": "benchmarks.serving.memory",
    "public_swarm": "benchmarks.public_swarm.command",
    "real_models": "benchmarks.real_models",
    "record": "benchmarks.drafts.record",
    "rotated_error": "benchmarks.acceptance.rotated_error",
    "shared_host": "benchmarks.papers.shared_host",
    "table1": "benchmarks.papers.table1",
    "timeline": "benchmarks.timeline.command",
    "trimming": "benchmarks.drafts.trimming",
    "two_machines": "benchmarks.two_machines.command",
    "what_fits": "benchmarks.placement.what_fits",
}
"""The module whose `main` runs each benchmark. Each backs a figure of BENCHMARKS.md, or is named there as a tool."""
NEED_INPUT_FILES = ("real_models", "two_machines", "record", "fit_ranking", "batching")
NEED_TOOLS = (
    "devices", "embeddings", "rotated_error", "what_fits", "timeline", "batch", "chart", "expert_cache", "kv_error", "features",
    "gpu",
)  # fmt: skip


async def main() -> None:
    names = sys.argv[1:2]
    if names and names[0] not in MODULES:
        print(f"{__doc__}\nNAME is one of {', '.join(MODULES)}.")
        sys.exit(names[0] not in ("-h", "--help"))
    print(describe_python(), file=sys.stderr)
    for name in names or [name for name in MODULES if name not in NEED_INPUT_FILES + NEED_TOOLS]:
        await import_module(MODULES[name]).main(sys.argv[2:])


if __name__ == "__main__":
    try:
        asyncio.run(cancelled_by_sigterm(main()))  # so that SIGTERM also stops the node processes
    except asyncio.CancelledError:
        sys.exit(TERMINATED)
    except KeyboardInterrupt:
        sys.exit(INTERRUPTED)
