"""Decode the toy model on emulated machines, with its EAGLE-3 head as the only source of drafts.

    python -m benchmarks devices head [--head-ms MS]

Clients are warm and greedy, and answer the toy model's word problems. Times are medians over the prompts.
"""

import argparse
from collections.abc import Sequence
from dataclasses import replace
from itertools import islice
from random import Random
from statistics import median

from rich.console import Console
from rich.table import Table

from benchmarks.devices import settings
from benchmarks.devices.machines import emulated_machines
from benchmarks.devices.requests import Request, acceptance, overrun, passes, total
from benchmarks.devices.settings import Setting
from benchmarks.devices.swarm import User, swarm
from benchmarks.option_types import not_negative, positive
from dsd_engine.loader.find import find_model
from dsd_engine.weights import toy_model
from dsd_engine.weights.toy_model import word_problems
from testbed.emulation.device_time import Gpus
from testbed.emulation.gpu_profiles import PROFILES

PUBLISHED = (Setting("moe-cuda", 3), Setting("moe-cuda", 3, "home"))
TARGET = f"{toy_model.TARGET_NAME}:Q8_0"
PLAIN_TOKENS = 24
HEAD_ROW_MS = 0.02


async def main(arguments: Sequence[str]) -> None:
    parser = settings.step_parser("head", __doc__)
    settings.add_grid_options(parser)
    settings.add_repeats_option(parser)
    parser.add_argument("--tokens", type=positive, default=64, metavar="N", help="of each completion, at most (%(default)s)")
    parser.add_argument("--head-ms", type=not_negative, default=1.0, metavar="MS", help="a step of the head (%(default)s)")
    given = parser.parse_args(arguments)
    columns = ("off", "head", "speed-up", "accepted", "head passes per token", "CPU overrun")
    table = Table("setting", *columns, title="TPOT of the toy model on emulated machines, ms")
    for setting in settings.selected(given, PUBLISHED):
        profile = replace(PROFILES[setting.profile], drafter={1: given.head_ms, 2: given.head_ms + HEAD_ROW_MS})
        with emulated_machines(
            Gpus(profile, find_model(TARGET).shape.num_layers), setting.machines, setting.uplink
        ) as machines:
            options = ("--draft-head", toy_model.HEAD_NAME)
            async with swarm(machines, TARGET, last_options=options) as nodes, nodes.user("none") as user:
                table.add_row(str(setting), *_cells(*await _measure(user, given)))
    Console(width=settings.TABLE_WIDTH).print(table)


async def _measure(user: User, given: argparse.Namespace) -> tuple[list[Request], list[Request]]:
    """Return the requests without speculation and those with the head. A first prompt warms the client up."""
    plain, drafted = [], []
    for problem in islice(word_problems.problems(Random(0), word_problems.DataSplit.HELD_OUT), 1 + given.repeats):
        prompt = word_problems.prompt(problem.question)
        plain.append(await user.ask(prompt, PLAIN_TOKENS, speculation="off"))
        drafted.append(await user.ask(prompt, given.tokens, head_drafts="only"))
    return plain[1:], drafted[1:]


def _cells(plain: Sequence[Request], drafted: Sequence[Request]) -> list[str]:
    off, head = (median(request.tpot_ms for request in requests) for requests in (plain, drafted))
    pieces = [piece for request in drafted for piece in request.decode]
    head_passes = len(passes(pieces, of_stages=False)) / total(drafted, "new_tokens")
    ratios = off / head, acceptance(drafted), head_passes, overrun(pieces)
    return [f"{off:.1f}", f"{head:.1f}", *(f"{ratio:.2f}" for ratio in ratios)]
