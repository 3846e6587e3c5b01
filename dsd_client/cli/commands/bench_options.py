"""The options of `dsd-client bench` that define a comparison."""

import math
from typing import Any

import click

from dsd_client.cli.bench.modes import BY_NAME, Mode
from dsd_client.cli.commands.options import Command
from dsd_core.cli.option_types import PerCallOption, UserPath

MAX_DELAY_MS = 1000
MAX_NODES = 16
"""The most nodes of an emulated swarm. Each is a process on this machine."""


class Numbers(click.ParamType[tuple[float, ...]]):
    """Numbers from 0 to `most`, separated by commas. Repeated ones count once."""

    name = "numbers"

    def __init__(self, most: float | None = None) -> None:
        self._range = click.FloatRange(0, most)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> tuple[float, ...]:
        numbers = tuple(dict.fromkeys(self._range.convert(part, param, ctx) for part in value.split(",")))
        if not all(map(math.isfinite, numbers)):
            self.fail(f"{value!r} has a number that is not finite", param, ctx)
        return numbers


class ModeNames(click.ParamType[tuple[Mode, ...]]):
    """The value of `--modes`: names of modes or schedules, separated by commas."""

    name = "modes"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> tuple[Mode, ...]:
        choice = click.Choice(list(BY_NAME), case_sensitive=False)
        modes = [BY_NAME[choice.convert(part.strip().replace(" ", "-"), param, ctx)] for part in value.split(",")]
        return tuple({mode.name: mode for mode in modes}.values())


_OPTIONS = [
    click.option(
        "--prompts",
        type=UserPath(),
        metavar="FILE",
        help="JSON Lines file of strings, or of objects with `messages`, `question` or `raw`, and an `answer` to grade by. "
        "GSM8K, HumanEval and MT-Bench work as they are. [default: built-in prompts]",
    ),
    click.option(
        "--limit", type=click.IntRange(1), default=8, show_default=True, metavar="N", help="Maximum number of prompts to use."
    ),
    click.option(
        "--repeats", type=click.IntRange(1), default=3, show_default=True, metavar="N", help="Number of runs per prompt."
    ),
    click.option(
        "--modes",
        cls=PerCallOption,
        type=ModeNames(),
        metavar="NAME,...",
        help="Modes to compare instead: off, blocking, linear, streaming, head-alone and no-head, or the forced schedules "
        "plain, rounds, dsi, idle-drafting, taking-turns and pipelined-trees. `bench adaptive` relaxes each of them, and "
        "`bench papers` adds them to its own.",
    ),
    click.option(
        "--tolerances",
        type=Numbers(),
        default="1,2,3",
        show_default=True,
        metavar="NATS,...",
        help="Tolerances that `bench adaptive` and `bench papers` compare, separated by commas.",
    ),
    click.option(
        "--rule",
        "rules",
        cls=PerCallOption,
        multiple=True,
        metavar="MODULE:NAME",
        help="Your own rule of acceptance, with which each mode that speculates is also run; repeatable.",
    ),
    click.option(
        "--importance",
        "signal",
        cls=PerCallOption,
        metavar="MODULE:NAME",
        help="Your own signal of importance, for --rule or else for adaptive acceptance.",
    ),
    click.option("--own-drafter", cls=PerCallOption, metavar="MODULE:NAME", help="Your own drafter, in place of --drafter."),
    click.option(
        "--delay",
        "delays",
        cls=PerCallOption,
        type=Numbers(MAX_DELAY_MS),
        metavar="MS,...",
        help="Start a swarm of the model on this machine, and measure it at each of these one-way delays per hop.",
    ),
    click.option(
        "--nodes",
        cls=PerCallOption,
        type=click.IntRange(1, MAX_NODES),
        default=2,
        show_default=True,
        metavar="N",
        help="Number of stages of that swarm's pipeline. With --lanes, it has as many pipelines.",
    ),
    click.option(
        "--out",
        type=UserPath(),
        metavar="DIR",
        help="Also write a plot and the results, with each run's text, seed and settings, to this directory.",
    ),
    click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables."),
]


def with_comparison_options(command: Command) -> Command:
    for option in reversed(_OPTIONS):
        command = option(command)
    return command
