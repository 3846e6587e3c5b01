"""Run the benchmarks.

    python -m benchmarks            run all that need neither input files nor other programs; takes hours
    python -m benchmarks NAME ...   run one; NAME --help lists its options
"""

import asyncio
import sys
from importlib import import_module

from dsd_core.cli.command import TERMINATED, cancelled_by_sigterm

GROUPS = {
    "overhead": (
        "loopback", "first_token", "footprint", "gateway", "links", "tls", "uplink", "relay", "sampling", "installed_size",
        "windows", "home_start", "thin",
    ),
    "speculation": ("gpu_like", "real_pair", "own_machines", "simulated", "latency", "shared_cores", "ablation"),
    "placement": ("homes", "settling"),
    "papers": ("law", "table1", "communication"),
    "acceptance": ("adaptive", "adaptive_speed", "adaptive_recall", "margins", "activations"),
    "drafts": ("drafters", "second_edit", "record", "recall", "heads", "fit_ranking"),
    "images": ("images",),
    "serving": (
        "gguf", "hybrid", "memory", "passes", "structured", "oversized", "threads", "fairness", "streams", "switch",
    ),
}
MODULES = {
    "devices": "benchmarks.devices",
    "real_models": "benchmarks.real_models",
    **{name: f"benchmarks.{group}.{name}" for group, names in GROUPS.items() for name in names},
    "talks": "benchmarks.serving.conversations",
    "weights": "benchmarks.weights.transfer",
}
"""The module whose `main` runs each benchmark."""
NEED_INPUT_FILES = ("real_models", "record", "recall", "adaptive_recall", "fit_ranking", "weights")
NEED_TOOLS = ("devices", "installed_size", "windows", "home_start")


async def main() -> None:
    names = sys.argv[1:2]
    if names and names[0] not in MODULES:
        print(f"{__doc__}\nNAME is one of {', '.join(MODULES)}.")
        sys.exit(names[0] not in ("-h", "--help"))
    for name in names or [name for name in MODULES if name not in NEED_INPUT_FILES + NEED_TOOLS]:
        await import_module(MODULES[name]).main(sys.argv[2:])


if __name__ == "__main__":
    try:
        asyncio.run(cancelled_by_sigterm(main()))  # so that SIGTERM also stops the node processes
    except asyncio.CancelledError:
        sys.exit(TERMINATED)
