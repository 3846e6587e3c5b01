"""Measure the prefix cache on disk, on two nodes with one thread each.

    python -m benchmarks disk_prefixes [--model NAME] [--only restart|stream|loop|kill|idle] [--tokens N] [--deterministic]

restart   TTFT of a cached prompt after both nodes and the client have restarted, relative to its cold prefill
stream    TPOT of a stream during which another prompt is evicted and written, relative to one during which it is not cached
loop      the bytes written over a tool loop whose prefix is evicted after every step, relative to its final KV cache
kill      the share of a third turn's prompt that is cached after `kill -9` of both nodes, a minute after the second
idle      the KV cache that llama.cpp copies in five idle minutes, from when the last turn is on the disk
"""

import argparse
import asyncio
import os
import tempfile
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from statistics import median

import numpy as np

from benchmarks.option_types import positive
from benchmarks.serving import counting_node
from dsd_client import Result
from dsd_client.client import Client
from dsd_client.emulation.local_swarm import LocalSwarm, spans
from dsd_engine.loader.find import find_model
from dsd_node.stage.disk.cache import SAVE_AFTER_SECONDS
from dsd_node.stage.disk.entry import decode_header
from dsd_node.stage.disk.store import DIRECTORY, ENTRY

NODES = 2
EVICTION_SECONDS = 1
"""The lifetime of a prefix in memory, where a measurement needs evictions."""
MESSAGE_TOKENS = 24
"""The length of a later message of a conversation."""
REWRITTEN_TOKENS = 4
"""The end of each prompt of the tool loop that the next one changes, as a chat template does."""


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--model", default="HuggingFaceTB/SmolLM2-360M-Instruct:Q8_0", help="a GGUF model (%(default)s)")
    add("--only", choices=list(MEASUREMENTS), help="one measurement")
    add("--tokens", type=positive, default=8000, metavar="N", help="of the prompt, and of the loop at its end (%(default)s)")
    add("--steps", type=positive, default=20, metavar="N", help="of the tool loop (%(default)s)")
    add("--repeats", type=positive, default=3, metavar="N", help="streams of each kind (%(default)s)")
    add("--stream-tokens", type=positive, default=64, metavar="N", help="of a stream, to outlast the write (%(default)s)")
    add("--minute", type=float, default=60.0, metavar="S", help="the length of a minute of waiting (%(default)s)")
    add("--deterministic", action="store_true", help="the nodes' flag, with which a long prefill takes several times as long")
    given = parser.parse_args(arguments)
    for name, measure in MEASUREMENTS.items():
        if given.only in (None, name):
            with tempfile.TemporaryDirectory(prefix="dsd-") as folder:
                print(await measure(given, Path(folder)))


@asynccontextmanager
async def _nodes(given: argparse.Namespace, folder: Path, lifetime_seconds: int) -> AsyncIterator[LocalSwarm]:
    model = given.model
    common = ["--peer-share", "1", "--prefix-cache-disk", "20", *["--deterministic"] * given.deterministic]
    common += ["--prefix-cache-minutes", str(lifetime_seconds / 60)]
    options = [["--data-dir", str(folder / f"node-{number}"), *common] for number in range(NODES)]
    layers = spans(find_model(model).shape.num_layers, NODES)
    async with LocalSwarm(model, layers, threads=1, options=options, program=counting_node.__name__) as swarm:
        yield swarm


def _client(swarm: LocalSwarm, model: str, folder: Path, *, keep: bool = True) -> Client:
    return Client(swarm.joins, model, "none", data_dir=folder / "client", keep=keep)


def _text(tokens: int, seed: int = 0) -> list[int]:
    """Return token ids that every model has, and that are no control tokens."""
    return [int(token) for token in np.random.default_rng(seed).integers(260, 320, tokens)]


def _files(folder: Path, suffix: str = "") -> dict[tuple[Path, int], int]:
    """Return the size of each cache file, by its path and the time of its writing."""
    statuses = {path: path.stat() for path in folder.glob(f"node-*/{DIRECTORY}/[!.]*{suffix}")}
    return {(path, status.st_mtime_ns): status.st_size for path, status in statuses.items()}


async def _written(folder: Path, before: dict[tuple[Path, int], int]) -> None:
    """Wait until every node has a new entry."""
    async with asyncio.timeout(120):
        while len({path.parent for path, _ in _files(folder, ENTRY).keys() - before.keys()}) < NODES:  # noqa: ASYNC110
            await asyncio.sleep(0.5)


async def _restart(given: argparse.Namespace, folder: Path) -> str:
    results = []
    for _ in range(2):
        async with _nodes(given, folder, 1800) as swarm, _client(swarm, given.model, folder) as client:
            results.append(await client.generate(_text(given.tokens), max_new_tokens=16))
    cold, warm = (result.stats.seconds_to_first_token for result in results)
    text = "the same text" if results[0].token_ids == results[1].token_ids else "ANOTHER text"
    cached = f"{results[1].stats.cached_tokens} of {given.tokens} tokens cached"
    return f"restart: TTFT {warm:.2f} s against {cold:.2f} s cold, ratio {warm / cold:.3f}; {cached}; {text}"


async def _stream(given: argparse.Namespace, folder: Path) -> str:
    tpots: dict[bool, list[float]] = {True: [], False: []}
    async with _nodes(given, folder, EVICTION_SECONDS) as swarm, _client(swarm, given.model, folder, keep=False) as user:
        for seed in range(2 * given.repeats):
            is_written, before = bool(seed % 2), _files(folder, ENTRY)
            async with _client(swarm, given.model, folder, keep=is_written) as other:
                await other.generate(_text(given.tokens // 4, seed), max_new_tokens=1)
            stats = (await user.generate(_text(8), max_new_tokens=given.stream_tokens)).stats
            tpots[is_written].append((stats.seconds - stats.seconds_to_first_token) / (stats.new_tokens - 1))
            if is_written:
                await _written(folder, before)
    beside, alone = median(tpots[True]), median(tpots[False])
    return f"stream: TPOT {1e3 * beside:.1f} ms while writing against {1e3 * alone:.1f} ms, ratio {beside / alone:.3f}"


async def _loop(given: argparse.Namespace, folder: Path) -> str:
    written: dict[tuple[Path, int], int] = {}
    prompt: list[int] = []
    async with _nodes(given, folder, EVICTION_SECONDS) as swarm, _client(swarm, given.model, folder) as client:
        for step in range(given.steps):
            prompt = prompt[:-REWRITTEN_TOKENS] + _text(given.tokens // given.steps + REWRITTEN_TOKENS, step)
            before = _files(folder, ENTRY)
            await client.generate(prompt, max_new_tokens=4)
            await _written(folder, before)
            written |= _files(folder)
    entries = [entry for path, _ in _files(folder, ENTRY) if (entry := decode_header(path.read_bytes()))]
    longest = max(entry.length for entry in entries)
    final = sum(file.nbytes for entry in entries if entry.length == longest for file in entry.files)
    total = sum(written.values())
    return f"loop: {total / 1e6:.1f} MB written for a final KV cache of {final / 1e6:.1f} MB, ratio {total / final:.2f}"


async def _turn(client: Client, given: argparse.Namespace, history: list[int], tokens: int) -> Result:
    """Add a message of `tokens` tokens and its answer to a conversation."""
    history += _text(tokens, seed=len(history))
    result = await client.generate(history, max_new_tokens=given.stream_tokens // 4)
    history += result.token_ids
    return result


async def _kill(given: argparse.Namespace, folder: Path) -> str:
    history: list[int] = []
    async with _nodes(given, folder, 1800) as swarm, _client(swarm, given.model, folder) as client:
        for tokens in (given.tokens, MESSAGE_TOKENS):
            await _turn(client, given, history, tokens)
        await asyncio.sleep(given.minute)
        for node in swarm.nodes:
            node.process.kill()
    async with _nodes(given, folder, 1800) as swarm, _client(swarm, given.model, folder) as client:
        stats = (await _turn(client, given, history, MESSAGE_TOKENS)).stats
    share = stats.cached_tokens / stats.prompt_tokens
    return f"kill: {stats.cached_tokens} of {stats.prompt_tokens} prompt tokens cached, ratio {share:.2f}"


def _copies(swarm: LocalSwarm) -> list[int]:
    """Return the bytes that have left the KV cache in each of the nodes' copies so far."""
    logs = (os.pread(node.log.fileno(), os.fstat(node.log.fileno()).st_size, 0).decode() for node in swarm.nodes)
    return [int(line.split()[-1]) for log in logs for line in log.splitlines() if line.startswith(counting_node.MARK)]


async def _idle(given: argparse.Namespace, folder: Path) -> str:
    async with _nodes(given, folder, 1800) as swarm, _client(swarm, given.model, folder) as client:
        await _turn(client, given, [], given.tokens)
        await asyncio.sleep(3 * SAVE_AFTER_SECONDS)
        await _written(folder, {})
        before = _copies(swarm)
        await asyncio.sleep(5 * given.minute)
        after = _copies(swarm)
    idle = f"{sum(after) - sum(before)} bytes in {len(after) - len(before)} copies"
    stored = sum(_files(folder).values())
    return f"idle: {idle}; before, {sum(before) / 1e6:.1f} MB were copied to write {stored / 1e6:.1f} MB to the disk"


MEASUREMENTS = {"restart": _restart, "stream": _stream, "loop": _loop, "kill": _kill, "idle": _idle}

if __name__ == "__main__":
    asyncio.run(main())
