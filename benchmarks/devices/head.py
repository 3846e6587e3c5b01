"""Decode the toy model on emulated devices, with its EAGLE-3 head as the only source of drafts.

    python -m benchmarks devices head [--head-ms MS]

Clients are warm and greedy, and answer the toy model's word problems. Times are medians over the prompts.
"""

import argparse
from collections.abc import Sequence
from dataclasses import replace
from itertools import islice
from random import Random
from statistics import fmean, median

from rich.console import Console
from rich.table import Table

from benchmarks.devices import settings
from benchmarks.devices.device_time import PROFILES, PassLog, PassTime, emulated_devices
from benchmarks.devices.requests import Request, overrun, passes, timed_request
from benchmarks.devices.settings import Setting
from benchmarks.emulation.home import Home, home
from benchmarks.option_types import not_negative, positive
from benchmarks.workload import WIDTH
from dsd_client.client import Client
from dsd_core import embedded
from dsd_core.backends.find import find_model
from dsd_core.embedded import word_problems

PUBLISHED = (Setting("moe", 3), Setting("moe", 3, 10))
TARGET = f"{embedded.TARGET_NAME}:Q8_0"
PLAIN_TOKENS = 24
HEAD_ROW_MS = 0.02


async def main(arguments: Sequence[str]) -> None:
    parser = settings.step_parser("head", __doc__)
    settings.add_grid_options(parser)
    parser.add_argument("--repeats", type=positive, default=5, metavar="N", help="prompts per setting (%(default)s)")
    parser.add_argument("--tokens", type=positive, default=64, metavar="N", help="of each completion, at most (%(default)s)")
    parser.add_argument("--head-ms", type=not_negative, default=1.0, metavar="MS", help="a step of the head (%(default)s)")
    given = parser.parse_args(arguments)
    columns = ("off", "head", "speed-up", "accepted", "head passes per token", "CPU overrun")
    table = Table("setting", *columns, title="TPOT of the toy model on emulated devices, ms")
    for group in settings.selected(given, PUBLISHED):
        first = group[0]
        profile = replace(PROFILES[first.profile], drafter=PassTime(given.head_ms, HEAD_ROW_MS))
        with emulated_devices(profile, find_model(TARGET).shape.num_layers) as log:
            options = ("--draft-head", embedded.HEAD_NAME)
            async with home(TARGET, first.machines, has_links=first.delay_ms > 0, last_options=options) as machines:
                for setting in group:
                    await machines.set_delay(setting.delay_ms / 1000)
                    table.add_row(str(setting), *_cells(*await _measure(machines, log, given)))
    Console(width=WIDTH).print(table)


async def _measure(machines: Home, log: PassLog, given: argparse.Namespace) -> tuple[list[Request], list[Request]]:
    """Return the requests without speculation and those with the head. A first prompt warms the client up."""
    plain, drafted = [], []
    async with Client(machines.swarm.joins, TARGET, "none", keep=False) as client:
        for problem in islice(word_problems.problems(Random(0), word_problems.DataSplit.HELD_OUT), 1 + given.repeats):
            prompt = word_problems.prompt(problem.question)
            plain.append(await timed_request(client, log, prompt, PLAIN_TOKENS, speculation="off"))
            drafted.append(await timed_request(client, log, prompt, given.tokens, head_drafts="only"))
    return plain[1:], drafted[1:]


def _cells(plain: Sequence[Request], drafted: Sequence[Request]) -> list[str]:
    off, head = (median(request.tpot_ms for request in requests) for requests in (plain, drafted))
    stats = [request.result.stats for request in drafted]
    pieces = [piece for request in drafted for piece in request.decode]
    head_passes = len(passes(pieces, of_stages=False)) / sum(each.new_tokens for each in stats)
    ratios = off / head, fmean(each.acceptance for each in stats), head_passes, overrun(pieces)
    return [f"{off:.1f}", f"{head:.1f}", *(f"{ratio:.2f}" for ratio in ratios)]
