"""Compare an EAGLE-3 head with a small drafter on the toy model, as the DSD paper does on large ones.

    python -m benchmarks heads [--parts simulated,split,compare,default,wrong] [--file gsm8k_test.jsonl]

simulated   the choice between head and drafter, and an always-wrong head, in virtual time
split       the head's tokens per round through three stages and on the unsplit model
compare     `off`, the head alone, the drafter, and the drafter with adaptive acceptance, behind emulated links
default     the default, which has both sources, against each of them alone, behind the same links
wrong       an always-wrong head against `off`, behind the same links
"""

import argparse
import math
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

import numpy as np
from rich.console import Console
from rich.table import Table

from dsd_client.bench.comparison import HEAD_ALONE, NO_HEAD, OFF, STREAMING, Mode, Plan, compare
from dsd_client.bench.report import ComparisonReport, times
from dsd_client.client import Client
from dsd_core.speculation.acceptance.acceptance import TOLERANCE_NATS
from dsd_engine.weights import toy_model
from dsd_engine.weights.gguf.format import read_header
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_training.vocabulary import VOCAB_SIZE
from testbed.emulation.head_world import Head, HeadWorld
from testbed.emulation.linked_swarm import linked_swarm
from testbed.emulation.virtual_time import Cell, plain
from testbed.workload import WIDTH, first_prompts, numbers

TARGET, DRAFTER, STAGES = f"{toy_model.TARGET_NAME}:F16", f"{toy_model.DRAFTER_NAME}:F16", 3
CELLS = [Cell(4, delay, draft, 5, row) for delay, row in ((0.2, 0.25), (10, 0.25), (50, 0.25), (10, 2.5)) for draft in (2, 20)]
DRAFTER_ACCEPTANCE, SIMULATED_TOKENS, WRONG_TOKENS = 0.7, 1000, 256
WRONG_PROMPTS, SPLIT_DRAFTS = 2, 7
NEAR_PLAIN_TOKENS, FAR_PLAIN_TOKENS = 48, 8
"""New tokens per request of `off`, without and with a link delay. The delay makes it slow and steady."""


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", default="simulated,split,compare,default,wrong", help="the parts to run")
    parser.add_argument("--file", type=Path, metavar="FILE", help="prompts as JSON Lines [default: the demo's]")
    parser.add_argument("--prompts", type=int, default=5, metavar="N", help="number of prompts")
    parser.add_argument("--tokens", type=int, default=128, metavar="N", help="new tokens per request")
    parser.add_argument("--delays", type=numbers, default=[0, 10, 50], metavar="MS,...", help="one-way delays of a hop")
    parser.add_argument("--repeats", type=numbers, default=[3], metavar="N,...", help="runs at each delay; the last repeats")
    parser.add_argument("--seeds", type=int, default=1, metavar="N", help="simulated requests per cell")
    given = parser.parse_args(arguments)
    parts, prompts, console = given.parts.split(","), first_prompts(given.file, given.prompts), Console(width=WIDTH)
    if "simulated" in parts:
        console.print(simulated(given.seeds))
    if "split" in parts:
        whole, split = [await tokens_per_round(stages, prompts, given.tokens) for stages in (1, STAGES)]
        console.print(f"tokens per round: unsplit {whole:.3f}, {STAGES} stages {split:.3f}, ratio {split / whole:.3f}")
    if "compare" in parts:
        modes = (OFF, HEAD_ALONE, NO_HEAD, NO_HEAD.relaxed(TOLERANCE_NATS))
        title = "Toy target, its EAGLE-3 head and its drafter"
        report = await live(title, toy_model.HEAD, modes, prompts, given, NEAR_PLAIN_TOKENS)
        console.print(report.table())
    if "default" in parts:
        report = await live("Toy target, with both sources", toy_model.HEAD, (HEAD_ALONE, NO_HEAD, STREAMING), prompts, given)
        console.print(report.table())
        for cell, found in report.cells.items():
            better = min((HEAD_ALONE.name, NO_HEAD.name), key=lambda name: found.figures[name].ms_per_token)
            console.print(f"{cell}: the default reaches {times(found.speedup(STREAMING.name, better))} of '{better}'")
    if "wrong" in parts:
        with tempfile.TemporaryDirectory() as folder:
            head = write_wrong_head(Path(folder))
            report = await live("Toy target, an always-wrong head", head, (OFF, HEAD_ALONE), prompts[:WRONG_PROMPTS], given)
        console.print(report.table())
        for cell, found in report.cells.items():
            console.print(f"{cell}: the always-wrong head reaches {times(found.speedup(HEAD_ALONE.name, OFF.name))} of 'off'")


def speedup(cell: Cell, head: Head | None, drafter: float | None, tokens: int = SIMULATED_TOKENS, seeds: int = 1) -> float:
    """Return the simulated speedup over plain decoding, of one request of a cold client for each seed."""
    taken = sum(HeadWorld(cell, head, drafter, seed=1 + seed).run(tokens).milliseconds for seed in range(seeds))
    return seeds * plain(cell) / taken


def simulated(seeds: int) -> Table:
    table = Table("ms per hop, row, draft", "head", "drafter", "both", "of the better", "wrong head", title="Speedup over off")
    for cell in CELLS:
        head = speedup(cell, Head(), None, seeds=seeds)
        drafter = speedup(cell, None, DRAFTER_ACCEPTANCE, seeds=seeds)
        both = speedup(cell, Head(), DRAFTER_ACCEPTANCE, seeds=seeds)
        wrong = speedup(cell, Head(wrong_until=math.inf), None, WRONG_TOKENS, seeds)
        ratios = f"{both / max(head, drafter):.3f}", f"{wrong:.3f}"
        table.add_row(f"{cell.delay:g}, {cell.node:g}, {cell.draft:g}", *map(times, (head, drafter, both)), *ratios)
    return table


async def tokens_per_round(stages: int, prompts: Sequence[str], tokens: int) -> float:
    """Measure the head with a fixed number of drafts per round, so that timing has no effect."""
    async with (
        linked_swarm(stages, model=TARGET, options=("--draft-head", toy_model.HEAD_NAME)) as linked,
        Client(linked.swarm.joins, TARGET, "none") as client,
    ):
        mode = Mode("head", {"speculation": "blocking", "head_drafts": "only"})
        found = await compare(client, Plan(prompts, [mode], tokens, repeats=1, lookahead=SPLIT_DRAFTS))
    return 1 / found.figures[mode.name].traversals_per_token


async def live(
    title: str,
    head: Path,
    modes: Sequence[Mode],
    prompts: Sequence[str],
    given: argparse.Namespace,
    near_plain_tokens: int | None = None,
) -> ComparisonReport:
    """Compare modes at each delay. Each repeat of a mode begins without any knowledge of head and drafter."""
    report = ComparisonReport("heads", title)
    async with linked_swarm(STAGES, model=TARGET, options=("--draft-head", str(head))) as linked:
        for index, delay in enumerate(given.delays):
            await linked.links.set_delay(delay / 1e3)
            repeats = int(given.repeats[: index + 1][-1])
            async with Client(linked.swarm.joins, TARGET, DRAFTER, keep=False) as client:
                plan = Plan(prompts, modes, given.tokens, FAR_PLAIN_TOKENS if delay else near_plain_tokens, repeats)
                found = report.cells[f"{delay:g} ms"] = await compare(client, plan)
            for figure in found.figures.values():
                spread = f"{figure.fastest_ms_per_token:.2f} to {figure.slowest_ms_per_token:.2f}"
                print(f"{delay:g} ms, {figure.name}: TPOT {figure.ms_per_token:.2f} ms, repeats {spread}", file=sys.stderr)
    return report


def write_wrong_head(folder: Path) -> Path:
    """Copy the toy head, and map its drafts to the half of the vocabulary that the target hardly uses."""
    content = bytearray(toy_model.HEAD.read_bytes())
    stored = read_header(LocalFile.open(toy_model.HEAD)).tensors["d2t"]
    tokens = np.frombuffer(content, "<i8", stored.shape[0], stored.start)
    tokens[:] = np.setdiff1d(np.arange(VOCAB_SIZE), tokens)
    path = folder / "wrong-head.gguf"
    path.write_bytes(content)
    return path
