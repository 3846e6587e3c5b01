"""Time `dsd up` until it is ready: with a hub model whose layers are stored, and with the same weights in a local file.

    python -m benchmarks hub_start [--model NAME] [--file GGUF] [--repeats N]

The model is first downloaded into an empty cache. The starts take turns in a network namespace, which cannot reach the hub, so
this needs Linux, root and iproute2. The first start of each kind founds its swarm, and is not counted.
"""

import argparse
import asyncio
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from unittest.mock import patch

from rich.console import Console
from rich.table import Table

from benchmarks.overhead.two_hosts import ROUND_SECONDS, download, running_up, two_machines
from benchmarks.real_models.model_files import model_file
from testbed.machines.homes import printed

MEMORY_GIB = "2"


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct:F16", help="a model on the hub")
    parser.add_argument("--file", type=Path, help="the same weights; by default those of the default model are converted")
    parser.add_argument("--repeats", type=int, default=5, help="starts of each kind to measure")
    given = parser.parse_args(arguments)
    if sys.platform != "linux" or os.geteuid() != 0:
        print("hub_start is skipped: network namespaces need Linux and root")
        return
    with tempfile.TemporaryDirectory() as name, two_machines() as (namespace, _):
        directory = Path(name)
        file = given.file or await asyncio.to_thread(model_file, directory, "SmolLM2-135M-Instruct-F16")
        models = {"local file": str(file), "stored hub model": given.model}
        seconds: dict[str, list[float]] = {kind: [] for kind in models}
        with patch.dict(os.environ, HF_HOME=str(directory / "cache")):
            await download(given.model)
            for _ in range(1 + given.repeats):
                for kind, model in models.items():
                    seconds[kind].append(await _start(namespace, directory / kind, model))
    medians = {kind: statistics.median(each[1:]) for kind, each in seconds.items()}
    table = Table("model", "median, s", "relative to a local file", title=f"`dsd up` until ready, {given.model}")
    for kind, median in medians.items():
        table.add_row(kind, f"{median:.1f}", f"{median / medians['local file']:.2f}")
    Console().print(table)


async def _start(namespace: str, directory: Path, model: str) -> float:
    began_at = time.perf_counter()
    async with asyncio.timeout(ROUND_SECONDS), running_up(namespace, directory, MEMORY_GIB, model) as output:
        await printed(output, r"(ready): .*")
        return time.perf_counter() - began_at
