"""Compare a swarm on the llama.cpp backend with llama.cpp's own decode loop and with the PyTorch backend.

    python -m benchmarks gguf [--model NAME|FILE] [--tokens N] [--repeats N] [--threads N] [--delays MS ...]
                              [--one-node] [--prefill N] [--prefill-repeats N] [--checkpoint NAME|DIR]

Runs alternate and use the same number of threads, so that noise affects both sides. Ratios are ratios of medians. Decode
speeds exclude the first token.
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

from rich.console import Console
from rich.table import Table

from benchmarks.baselines.llama_loop import LlamaLoop
from benchmarks.baselines.whole_file import file_of
from benchmarks.emulation.link_process import LinkProcess
from dsd_client.chat.history import ChatHistory
from dsd_client.client import Client
from dsd_client.emulation.local_swarm import LocalSwarm, spans
from dsd_client.results import Result
from dsd_core.backends.find import find_model
from dsd_core.backends.llama_cpp.model import GgufModel
from dsd_core.backends.llama_cpp.span import INITIAL_CELLS
from dsd_core.errors import DsdError
from dsd_core.hub.names import expand_short_name

QUESTION = "Tell me a long story about a fisherman and the sea."
BATCH_SIZE = 16
NODES = 3


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="smollm2", help="target model")
    parser.add_argument("--tokens", type=int, default=64, help="new tokens per request")
    parser.add_argument("--repeats", type=int, default=7, help="runs per measurement")
    parser.add_argument("--threads", type=int, default=os.cpu_count() or 1, help="threads for llama.cpp and for each node")
    parser.add_argument("--delays", type=float, nargs="+", default=[10.0, 50.0], metavar="MS", help="one-way link delays")
    parser.add_argument("--one-node", action="store_true", help="measure only one node's decode and prefill")
    parser.add_argument("--prefill", type=int, default=2000, help="tokens of the long prompt, at most 4,096")
    parser.add_argument("--prefill-repeats", type=int, default=3, help="runs of the prefill measurement")
    parser.add_argument("--checkpoint", metavar="NAME|DIR", help="safetensors for PyTorch [default: the source of --model]")
    given = parser.parse_args(arguments)
    table = Table("case", "measured", "baseline", "ratio", title=f"{given.model}, {given.threads} threads")
    model = find_model(given.model)
    assert isinstance(model, GgufModel), "only GGUF models are compared"
    with tempfile.TemporaryDirectory() as folder:
        file = file_of(model, Path(folder))
        async with LlamaLoop(str(file), given.threads) as loop:
            bench = _Bench(given.model, given.tokens, given.repeats, given.threads, loop, table)
            await bench.decode(1)
            await bench.prefill(given.prefill, given.prefill_repeats)
            if not given.one_node:
                await bench.ready()
                seconds = await bench.decode(NODES)
                if checkpoint := given.checkpoint or original_checkpoint(given.model):
                    await bench.against_pytorch(checkpoint)
                else:
                    print("skipping PyTorch: name the model's safetensors with --checkpoint", file=sys.stderr)
                await bench.batching()
                for delay in given.delays:
                    await bench.over_links(delay / 1e3, seconds)
    Console().print(table)


def original_checkpoint(model: str) -> str | None:
    """Return the safetensors checkpoint that NAME:QUANTISATION is converted from, or None for a ready-made GGUF model."""
    name = expand_short_name(model).rpartition(":")[0]
    try:
        return name if name and not isinstance(find_model(name), GgufModel) else None
    except DsdError:  # for example, a repository of several GGUF files
        return None


class _Bench:
    """Runs the comparisons for one model and adds their rows to a table."""

    def __init__(self, model: str, tokens: int, repeats: int, threads: int, loop: LlamaLoop, table: Table) -> None:
        self._model = model
        self._tokens = tokens
        self._repeats = repeats
        self._threads = threads
        self._loop = loop
        self._table = table
        self._requests = 0
        self._layers = find_model(model).shape.num_layers

    def _row(self, what: str, measured: str, against: str, ratio: float | None = None) -> None:
        cells = what, measured, against, "" if ratio is None else f"{ratio:.2f}"
        self._table.add_row(*cells)
        print(*filter(None, cells), sep="; ", file=sys.stderr)

    async def ready(self) -> None:
        """Measure the start-up time of a node with a third of the layers, and its memory beyond weights and KV cache."""
        taken, third = [], spans(self._layers, NODES)[1]
        for _ in range(self._repeats):
            started = time.perf_counter()
            async with LocalSwarm(self._model, [third], threads=self._threads) as swarm:
                taken.append(time.perf_counter() - started)
                held = resident_bytes(swarm.nodes[0].pid)
        self._row("start-up, a third of the layers", f"{statistics.median(taken):.2f} s", "")
        first, end = map(int, third.split(":"))
        more = held - find_model(self._model).runtime().size(INITIAL_CELLS).span_bytes(range(first, end))
        self._row("memory beyond weights and KV cache", f"{more / 1e6:.0f} MB", f"{held / 1e6:.0f} MB in total")

    async def decode(self, nodes: int) -> float:
        """Compare plain decoding on `nodes` local nodes with llama.cpp's loop. Return the swarm's TPOT in seconds."""
        async with (
            LocalSwarm(self._model, spans(self._layers, nodes), threads=self._threads) as swarm,
            Client(swarm.joins, self._model, audit=None) as client,
        ):
            prompt = ChatHistory(client.target).prompt(QUESTION)
            ours, theirs = [], []
            for _ in range(self._repeats + 1):
                ours.append(_tpot(await self._generate(client, prompt)))
                theirs.append(await self._loop.tpot_seconds(prompt, self._tokens))
        here, there = statistics.median(ours[1:]), statistics.median(theirs[1:])
        what = "1 node, off" if nodes == 1 else f"{nodes} nodes, off"
        self._row(what, f"{1 / here:.1f} tokens/s", f"llama.cpp {1 / there:.1f}", there / here)
        return here

    async def prefill(self, tokens: int, repeats: int) -> None:
        """Compare one node's prefill throughput with llama.cpp's. A local swarm has no prefix cache by default."""
        async with (
            LocalSwarm(self._model, spans(self._layers, 1), threads=self._threads) as swarm,
            Client(swarm.joins, self._model, "none", audit=None) as client,
        ):
            prompt = (list(client.target.tokens(QUESTION)) * tokens)[:tokens]
            ours, theirs = [], []
            for _ in range(repeats):
                answer = await client.generate(prompt, max_new_tokens=1, speculation="off")
                ours.append(answer.stats.seconds_to_first_token)
                theirs.append(await self._loop.prefill_seconds(prompt))
        here, there = tokens / statistics.median(ours), tokens / statistics.median(theirs)
        self._row(f"1 node, prefill of {tokens}", f"{here:.1f} tokens/s", f"llama.cpp {there:.1f}", here / there)

    async def against_pytorch(self, checkpoint: str) -> None:
        """Compare plain decoding with the PyTorch backend, which loads the original checkpoint."""
        fp32 = [["--dtype", "fp32"]]
        async with (
            LocalSwarm(self._model, spans(self._layers, 1), threads=self._threads) as swarm,
            LocalSwarm(checkpoint, spans(self._layers, 1), threads=self._threads, options=fp32) as torch_swarm,
            Client(swarm.joins, self._model, audit=None) as client,
            Client(torch_swarm.joins, checkpoint, audit=None) as torch_client,
        ):
            prompt = ChatHistory(client.target).prompt(QUESTION)
            ours, theirs = [], []
            for _ in range(self._repeats + 1):
                ours.append(_tpot(await self._generate(client, prompt)))
                theirs.append(_tpot(await self._generate(torch_client, prompt)))
        here, there = statistics.median(ours[1:]), statistics.median(theirs[1:])
        self._row("1 node, off", f"{1 / here:.1f} tokens/s", f"PyTorch fp32 {1 / there:.1f}", there / here)

    async def batching(self) -> None:
        """Compare one node's continuous batching with a llama.cpp batch of the same size."""
        options = [["--peer-share", "1"]]
        async with (
            LocalSwarm(self._model, spans(self._layers, 1), threads=self._threads, options=options) as swarm,
            Client(swarm.joins, self._model, audit=None) as client,
        ):
            prompt = ChatHistory(client.target).prompt(QUESTION)
            ours, theirs = [], []
            for _ in range(3):
                arrivals = await asyncio.gather(*(self._times(client, prompt) for _ in range(BATCH_SIZE)))
                ours.append(_batch_throughput(arrivals))
                theirs.append(BATCH_SIZE / await self._loop.tpot_seconds(prompt, self._tokens, sequences=BATCH_SIZE))
        here, there = statistics.median(ours), statistics.median(theirs)
        self._row(f"{BATCH_SIZE} clients", f"{here:.0f} tokens/s", f"llama.cpp batch {there:.0f}", here / there)

    async def _times(self, client: Client, prompt: Sequence[int]) -> list[float]:
        """Return the arrival time of each token of one completion."""
        self._requests += 1
        times = []
        async for chunk in client.stream(prompt, max_new_tokens=self._tokens, speculation="off", caller=str(self._requests)):
            times += [time.perf_counter()] * len(chunk.tokens)
        return times

    async def over_links(self, delay: float, stages: float) -> None:
        """Measure nodes `delay` seconds apart. `stages` is their TPOT in seconds without delay."""
        async with (
            LinkProcess(NODES, delay=delay) as links,
            LocalSwarm(self._model, spans(self._layers, NODES), threads=self._threads, options=links.node_options) as swarm,
            Client(swarm.joins, self._model, audit=None) as client,
        ):
            prompt = ChatHistory(client.target).prompt(QUESTION)
            plain, drafted = [], []
            for _ in range(self._repeats + 1):
                plain.append(_tpot(await self._generate(client, prompt)))
                drafted.append(_tpot(await self._generate(client, prompt, speculation="streaming")))
        least = stages + (NODES + 1) * delay
        off, drafts = statistics.median(plain[1:]), statistics.median(drafted[1:])
        what = f"{NODES} nodes, {delay * 1e3:g} ms apart"
        against = f"links and stages {least * 1e3:.0f}"
        self._row(f"{what}, off", f"{off * 1e3:.0f} ms/token", against, off / least)
        self._row(f"{what}, drafts", f"{1 / drafts:.1f} tokens/s", f"off {1 / off:.1f}", off / drafts)

    async def _generate(self, client: Client, prompt: Sequence[int], speculation: str = "off") -> Result:
        self._requests += 1  # a new caller each time, so that the draft cache does not know the completion
        return await client.generate(prompt, max_new_tokens=self._tokens, speculation=speculation, caller=str(self._requests))


def _tpot(answer: Result) -> float:
    """Return a completion's TPOT in seconds."""
    stats = answer.stats
    return (stats.seconds - stats.seconds_to_first_token) / max(1, stats.new_tokens - 1)


def _batch_throughput(arrivals: Sequence[Sequence[float]]) -> float:
    """Return the total tokens/s during the interval in which all requests are decoding."""
    began, ended = max(times[0] for times in arrivals), min(times[-1] for times in arrivals)
    return sum(began < at <= ended for times in arrivals for at in times) / (ended - began)


def resident_bytes(pid: int) -> int:
    """Return the memory (PSS) of a process and its descendants, counting shared pages once."""
    # Each thread has the children that it started itself.
    children = [child for thread in Path(f"/proc/{pid}/task").iterdir() for child in (thread / "children").read_text().split()]
    shares = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    own = next(int(line.split()[1]) * 1024 for line in shares if line.startswith("Pss:"))
    return own + sum(resident_bytes(int(child)) for child in children)


if __name__ == "__main__":
    asyncio.run(main())
