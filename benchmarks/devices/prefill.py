"""Prefill a long prompt with the wide pair's target (random weights) on emulated machines.

    python -m benchmarks devices prefill --rpc DIR                                     the published settings
    python -m benchmarks devices prefill --profiles host --machines 2 --repeats 1      one row, quickly
    python -m benchmarks devices prefill --against CHECKOUT                            beside another commit

RPC tries all its pass sizes on the first prompt, and the best on the others. Before its first prompt, DSD has seen only a short
one. Times are medians over the prompts.
"""

import argparse
import sys
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from statistics import median

from rich.console import Console
from rich.table import Table

from benchmarks.devices import settings
from benchmarks.devices.machines import emulated_machines
from benchmarks.devices.requests import Request, overrun, passes, random_prompt
from benchmarks.devices.rpc import rpc_machines
from benchmarks.devices.settings import Setting
from benchmarks.devices.swarm import swarm
from benchmarks.option_types import list_of, positive
from benchmarks.serving.served_swarm import add_against_option

PUBLISHED = (Setting("dense", 1), Setting("dense", 2), Setting("host", 1), Setting("host", 2))
RPC_PASS_ROWS, RPC_UPLOAD_PASS_ROWS = (256, 512, 4096), (1024, 2048, 4096)
"""The values of llama.cpp's `--ubatch-size` that can win. A pipeline gains from small passes, unless each uploads experts."""
WARM_UP_TOKENS = 8


@dataclass(slots=True)
class Measured:
    """The requests of one setting: DSD's by checkout, and RPC's TTFTs in seconds by its rows per pass."""

    dsd: dict[str, list[Request]] = field(default_factory=lambda: defaultdict(list))
    rpc: dict[int, list[float]] = field(default_factory=lambda: defaultdict(list))


def _parser() -> argparse.ArgumentParser:
    parser = settings.step_parser("prefill", __doc__)
    settings.add_grid_options(parser)
    settings.add_rpc_option(parser)
    settings.add_repeats_option(parser)
    add_against_option(parser)
    add = parser.add_argument
    add("--tokens", type=positive, default=2000, metavar="N", help="of each prompt (%(default)s)")
    add("--rpc-rows", type=list_of(positive), metavar="N,...", help="RPC's rows per pass (three that suit the profile)")
    settings.add_model_options(parser)
    return parser


async def main(arguments: Sequence[str]) -> None:
    given = _parser().parse_args(arguments)
    results = {setting: await _measure(setting, given) for setting in settings.selected(given, PUBLISHED)}
    Console(width=settings.TABLE_WIDTH).print(_table(results, given.tokens))


async def _measure(setting: Setting, given: argparse.Namespace) -> Measured:
    pair, gpus = settings.wide_pair(given, setting)
    model, measured = str(pair.target), Measured()
    rpc_rows = given.rpc_rows or (RPC_UPLOAD_PASS_ROWS if setting.profile == "host" else RPC_PASS_ROWS)
    async with AsyncExitStack() as stack:
        users = {}
        for suffix, checkout in settings.checkouts(given.against).items():
            machines = stack.enter_context(emulated_machines(gpus, setting.machines, setting.uplink, checkout=checkout))
            nodes = await stack.enter_async_context(swarm(machines, model))
            users[suffix] = await stack.enter_async_context(nodes.user("none"))
            await users[suffix].ask(random_prompt(0, WARM_UP_TOKENS), 2)
        rpc = None
        if given.rpc:
            rpc = await stack.enter_async_context(rpc_machines(given.rpc, model, gpus, setting.machines, setting.uplink))
        for number in range(1, given.repeats + 1):
            prompt, label = random_prompt(number, given.tokens), f"{setting}, prompt {number}"
            for suffix, user in users.items():
                measured.dsd[suffix].append(request := await user.ask(prompt, 1))
                sizes = Counter(piece.rows for piece in passes(request.prefill))
                counted = ", ".join(f"{count} of {rows}" for rows, count in sizes.most_common(8))
                print(f"{label}: DSD{suffix} {request.ttft_seconds:.2f} s; all stages' passes: {counted} rows", file=sys.stderr)
            if rpc is None:
                continue
            for rows in rpc_rows:
                measured.rpc[rows].append(seconds := (await rpc.ask(prompt, 2, pass_rows=rows)).ttft_seconds)
                print(f"{label}: RPC {seconds:.2f} s with {rows} rows", file=sys.stderr)
            rpc_rows = [min(rpc_rows, key=lambda rows: measured.rpc[rows][0])]
    return measured


def _table(results: Mapping[Setting, Measured], tokens: int) -> Table:
    has_rpc = any(measured.rpc for measured in results.values())
    rpc_columns = ["best RPC", "its rows per pass", "DSD over the best RPC"] if has_rpc else []
    title = f"TTFT of {tokens:,} tokens on emulated machines, s"
    table = Table("setting", "DSD", "its first prompt", "its largest pass", "CPU overrun", *rpc_columns, title=title)
    for setting, measured in results.items():
        for suffix, requests in measured.dsd.items():
            ttfts = [request.ttft_seconds for request in requests]
            pieces = [piece for request in requests for piece in request.prefill]
            largest = max(piece.rows for piece in pieces)
            cells = [f"{median(ttfts):.2f}", f"{ttfts[0]:.2f}", str(largest), f"{overrun(pieces):.2f}"]
            if has_rpc:
                rows = min(measured.rpc, key=lambda rows: measured.rpc[rows][0])
                best = median(measured.rpc[rows])
                cells += [f"{best:.2f}", str(rows), f"{best / median(ttfts):.2f}"]
            table.add_row(f"{setting}{suffix}", *cells)
    return table
