"""Prefill a long prompt on emulated devices. The model has random weights, and hidden states of a real width.

    python -m benchmarks devices prefill --rpc DIR                                     the published settings
    python -m benchmarks devices prefill --profiles host --machines 2 --repeats 1      one row, quickly

RPC tries all its pass sizes on the first prompt, and the best on the others. Before its first prompt, DSD has seen only a short
one. Times are medians over the prompts.
"""

import argparse
import sys
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import median

from rich.console import Console
from rich.table import Table

from benchmarks.devices import settings
from benchmarks.devices.device_time import PROFILES, PassLog, emulated_devices
from benchmarks.devices.requests import Request, overrun, passes, random_prompt, require_emulation, timed_request
from benchmarks.devices.settings import Setting
from benchmarks.emulation.home import Home, home
from benchmarks.emulation.thin_model import cached_pair
from benchmarks.option_types import list_of, positive
from benchmarks.workload import WIDTH
from dsd_client.client import Client

PUBLISHED = (Setting("dense", 1), Setting("dense", 2), Setting("host", 1), Setting("host", 2))
RPC_PASS_ROWS = {"dense": (256, 512, 4096), "moe": (256, 512, 4096), "host": (1024, 2048, 4096)}
"""The values of llama.cpp's `--ubatch-size` that can win. Without an upload, a pipeline gains from small passes."""
WARM_UP_TOKENS = 8


@dataclass(slots=True)
class Measured:
    """The requests of one setting: DSD's, and RPC's TTFTs in seconds by its rows per pass."""

    dsd: list[Request] = field(default_factory=list)
    rpc: dict[int, list[float]] = field(default_factory=lambda: defaultdict(list))


def _parser() -> argparse.ArgumentParser:
    parser = settings.step_parser("prefill", __doc__)
    settings.add_grid_options(parser)
    settings.add_rpc_option(parser)
    add = parser.add_argument
    add("--repeats", type=positive, default=3, metavar="N", help="prompts per setting (%(default)s)")
    add("--tokens", type=positive, default=4000, metavar="N", help="of each prompt (%(default)s)")
    add("--rpc-rows", type=list_of(positive), metavar="N,...", help="RPC's rows per pass (three that suit the profile)")
    add("--width", type=positive, default=4096, metavar="N", help="of the hidden states (%(default)s)")
    add("--vocabulary", type=positive, default=1024, metavar="N", help="(%(default)s)")
    add("--models", type=Path, default=Path("build/models"), metavar="DIR", help="reused or made (%(default)s)")
    return parser


async def main(arguments: Sequence[str]) -> None:
    given = _parser().parse_args(arguments)
    results = {}
    for group in settings.selected(given, PUBLISHED):
        first = group[0]
        layers = max(2, first.machines)  # With more, the real computation of a wide pass would outlast the device's time.
        model = str(cached_pair(given.models, given.vocabulary, given.width, layers=layers, drafter_layers=1).target)
        with emulated_devices(PROFILES[first.profile], layers) as log:
            async with home(model, first.machines, has_links=first.delay_ms > 0, rpc_programs=given.rpc) as machines:
                for setting in group:
                    results[setting] = await _measure(machines, log, model, setting, given)
    Console(width=WIDTH).print(_table(results, given.tokens))


async def _measure(machines: Home, log: PassLog, model: str, setting: Setting, given: argparse.Namespace) -> Measured:
    measured, delay = Measured(), setting.delay_ms / 1000
    rpc_rows = given.rpc_rows or RPC_PASS_ROWS[setting.profile]
    await machines.set_delay(delay)
    async with Client(machines.swarm.joins, model, keep=False) as client:
        await timed_request(client, log, random_prompt(0, WARM_UP_TOKENS), 2)
        for number in range(1, given.repeats + 1):
            prompt = random_prompt(number, given.tokens)
            measured.dsd.append(request := await timed_request(client, log, prompt, 1))
            sizes = Counter(piece.rows for piece in passes(request.prefill))
            counted = ", ".join(f"{count} of {rows}" for rows, count in sizes.most_common(8))
            seconds = request.result.stats.seconds_to_first_token
            print(f"{setting}, prompt {number}: DSD {seconds:.2f} s; passes of all stages: {counted} rows", file=sys.stderr)
            if machines.rpc is None:
                continue
            for rows in rpc_rows:
                answer = await machines.rpc.generate(prompt, 2, delay=delay or None, pass_rows=rows)
                require_emulation(log.take())
                measured.rpc[rows].append(answer.ttft_seconds)
                print(f"{setting}, prompt {number}: RPC {answer.ttft_seconds:.2f} s with {rows} rows", file=sys.stderr)
            rpc_rows = [min(rpc_rows, key=lambda rows: measured.rpc[rows][0])]
    return measured


def _table(results: Mapping[Setting, Measured], tokens: int) -> Table:
    has_rpc = any(measured.rpc for measured in results.values())
    rpc_columns = ["best RPC", "its rows per pass", "DSD over the best RPC"] if has_rpc else []
    title = f"TTFT of {tokens:,} tokens on emulated devices, s"
    table = Table("setting", "DSD", "its first prompt", "its largest pass", "CPU overrun", *rpc_columns, title=title)
    for setting, measured in results.items():
        ttfts = [request.result.stats.seconds_to_first_token for request in measured.dsd]
        pieces = [piece for request in measured.dsd for piece in request.prefill]
        cells = [f"{median(ttfts):.2f}", f"{ttfts[0]:.2f}", str(max(piece.rows for piece in pieces)), f"{overrun(pieces):.2f}"]
        if has_rpc:
            rows = min(measured.rpc, key=lambda rows: measured.rpc[rows][0])
            best = median(measured.rpc[rows])
            cells += [f"{best:.2f}", str(rows), f"{best / median(ttfts):.2f}"]
        table.add_row(str(setting), *cells)
    return table
