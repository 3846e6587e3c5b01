"""Measure what a move of layers fetches, and how soon a node starts from a local file.

    python -m benchmarks storage --model FILE [--part move|start]

move: this process, without the file or a hub, downloads the last layers from a founder. Its first layer then moves down by two.

start: the seconds from a new process to a node's ready message, with an empty cache and again, against those from a new process
to llama.cpp's first logits with its default settings. The file is in the page cache for both, as far as it fits.
"""

import argparse
import asyncio
import statistics
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from unittest.mock import patch

import psutil
from huggingface_hub import constants

from benchmarks.baselines.llama_loop import LlamaLoop
from benchmarks.weights.transfer import sent_bytes
from dsd_client.emulation.link import Link
from dsd_client.peers.model_choice import find_target
from dsd_client.peers.swarm import Swarm
from dsd_core.errors import UsageError
from dsd_core.network.seeds import Seeds
from dsd_core.network.transport import Secure
from dsd_engine.llama_cpp.model import GgufModel
from dsd_engine.loader.find import find_model
from dsd_engine.weights.disk.stored_models import size_of
from testbed.machines.nodes import node_command, run

NAME = "only-on-the-founder.gguf"
MOVED_LAYERS = 2


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", type=Path, required=True, metavar="FILE", help="a GGUF file of at least four layers")
    parser.add_argument("--part", choices=("move", "start"), help="run only one")
    parser.add_argument("--repeats", type=int, default=3, help="of each start")
    given = parser.parse_args(arguments)
    model = find_model(str(given.model.resolve()))
    if not isinstance(model, GgufModel) or len(model.weights.files) > 1 or model.shape.num_layers < MOVED_LAYERS + 2:
        raise UsageError(f"{given.model} is not one GGUF file of at least four layers; name one")
    with tempfile.TemporaryDirectory(prefix="dsd-") as directory:
        if given.part != "start":
            await _move(Path(directory), model)
        if given.part != "move":
            await _start(Path(directory), model, given.repeats)


async def _move(folder: Path, model: GgufModel) -> None:
    end = model.shape.num_layers
    before, after = range(end - 1, end), range(end - 1 - MOVED_LAYERS, end)
    moved = model.cutter.cut(after).weight_bytes - model.cutter.cut(before).weight_bytes
    (folder / "founder").mkdir()
    (folder / "founder" / NAME).symlink_to(model.name)
    async with Link() as link:
        metrics = link.address  # a free port
    command = node_command("--private", "--model", NAME, "--layers", "0:1", "--metrics", str(metrics))
    async with run(folder / "founder", *command) as founder:
        seeds = Seeds.parse([(await founder.result())["join"]])
        swarm = Swarm(seeds, Secure.from_data_dir(None, seeds.secret))
        try:
            with patch.object(constants, "HF_HOME", str(folder / "joiner")):
                await swarm.roster.served_models()
                runtime = await asyncio.to_thread((await find_target(None, swarm)).runtime, "cpu")
                await asyncio.to_thread(runtime.download, before)
                sent, stored = await asyncio.to_thread(sent_bytes, metrics), size_of(folder / "joiner")
                await asyncio.to_thread(runtime.download, after)
                sent, stored = await asyncio.to_thread(sent_bytes, metrics) - sent, size_of(folder / "joiner") - stored
        finally:
            await swarm.close()
    print(f"fetched: {sent / moved:.4f} times the {moved / 1e6:.1f} MB of {MOVED_LAYERS} layers")
    print(f"stored: {stored / moved:.4f} times")


async def _start(folder: Path, model: GgufModel, repeats: int) -> None:
    threads = psutil.cpu_count(logical=False) or 1
    await _llama_seconds(model.name, threads)  # fills the page cache
    llama, first, again = [], [], []
    for repeat in range(repeats):
        llama.append(await _llama_seconds(model.name, threads))
        first.append(await _node_seconds(folder / f"whole-{repeat}", model.name, "auto", threads))
        again.append(await _node_seconds(folder / f"whole-{repeat}", model.name, "auto", threads))
    baseline = statistics.median(llama)
    print(f"llama.cpp: {baseline:.1f} s for {model.weights.file.size / 1e9:.1f} GB")
    print(f"first start: {statistics.median(first) / baseline:.2f} times that")
    print(f"later start: {statistics.median(again) / baseline:.2f} times")
    half = await _node_seconds(folder / "half", model.name, f"0:{model.shape.num_layers // 2}", threads)
    stored = size_of(folder / "half" / "cache")
    print(f"half of the layers: {half / baseline:.2f} times, with {stored / 1e6:.1f} MB on the disk")


async def _llama_seconds(path: str, threads: int) -> float:
    started = time.perf_counter()
    async with LlamaLoop(path, threads, max_sequences=1) as loop:
        await loop.prefill_seconds([1])
        return time.perf_counter() - started


async def _node_seconds(home: Path, path: str, layers: str, threads: int) -> float:
    options = ("--json", "--data-dir", "node", "--listen", "127.0.0.1:0", "--device", "cpu")
    started = time.perf_counter()
    async with run(home, "dsd_node", "start", *options, "--model", path, "--layers", layers, threads=threads) as node:
        await node.result()
        return time.perf_counter() - started


if __name__ == "__main__":
    asyncio.run(main())
