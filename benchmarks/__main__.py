"""Run the benchmarks.

python -m benchmarks            run all that need neither input files nor other programs; takes hours
python -m benchmarks NAME ...   run one; NAME --help lists its options
"""

import asyncio
import sys
from importlib import import_module

from benchmarks.interpreter import describe_python
from dsd_core.cli.command import INTERRUPTED, TERMINATED, cancelled_by_sigterm

GROUPS = {
    "embeddings": ("embeddings",),
    "overhead": (
        *("row_coding", "torch_paths", "thin", "relay", "hub_start", "installed_size", "windows", "chat_start"),
    ),
    "speculation": ("ablation", "planner", "simulated", "overlap"),
    "placement": ("homes", "settling", "staying", "returning", "distant_homes", "clubs", "peer_lists", "what_fits", "absences"),
    "papers": ("law", "table1", "communication", "shared_host"),
    "acceptance": ("margins", "activations", "rotated_error", "kv_error"),
    "drafts": ("drafters", "heads", "trimming", "record", "fit_ranking", "translation"),
    "images": ("images",),
    "serving": ("fairness", "disk_prefixes", "streams", "prefill_passes", "memory", "big_moe", "passes", "switch", "visitors"),
}
MODULES = {
    "devices": "benchmarks.devices",
    "timeline": "benchmarks.timeline.command",
    "real_models": "benchmarks.real_models",
    "two_machines": "benchmarks.two_machines.command",
    "batch": "benchmarks.two_machines.batch",
    "chart": "benchmarks.chart",
    "eviction": "benchmarks.eviction.replay",
    **{name: f"benchmarks.{group}.{name}" for group, names in GROUPS.items() for name in names},
    "public_swarm": "benchmarks.public_swarm.command",
    "by_hand": "benchmarks.placement.by_hand",
    "features": "benchmarks.features.command",
    "second_model": "benchmarks.serving.second_model",
    "expert_cache": "benchmarks.serving.expert_cache",
    "many_users": "benchmarks.serving.many_users",
    "weights": "benchmarks.weights.transfer",
    "storage": "benchmarks.weights.storage",
    "schema_descriptions": "benchmarks.real_models.schema_descriptions",
}
"""The module whose `main` runs each benchmark."""
NEED_INPUT_FILES = ("real_models", "two_machines", "record", "fit_ranking", "translation", "weights", "storage")
NEED_TOOLS = (
    "devices", "embeddings", "many_users", "installed_size", "windows", "hub_start", "rotated_error", "what_fits", "timeline",
    "batch", "chart", "expert_cache", "kv_error", "schema_descriptions", "features",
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
