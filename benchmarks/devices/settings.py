"""The settings that a step of `devices` measures, and the options that select them."""

import argparse
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import groupby, product
from pathlib import Path

from benchmarks.devices.device_time import PROFILES
from benchmarks.option_types import list_of, names_from, not_negative, positive


@dataclass(frozen=True, slots=True)
class Setting:
    profile: str
    machines: int
    delay_ms: float = 0.0

    def __str__(self) -> str:
        return f"{self.profile}, {self.machines} machine{'s' * (self.machines > 1)}, {self.delay_ms:g} ms"


def step_parser(step: str, description: str | None) -> argparse.ArgumentParser:
    program = f"python -m benchmarks devices {step}"
    return argparse.ArgumentParser(program, description=description, formatter_class=argparse.RawDescriptionHelpFormatter)


def add_rpc_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rpc", type=Path, metavar="DIR", help="also run llama.cpp's RPC, whose programs are in DIR")


def add_grid_options(parser: argparse.ArgumentParser) -> None:
    """Add the options that `selected` reads."""
    parser.add_argument("--profiles", type=names_from(PROFILES), metavar=",".join(PROFILES))
    parser.add_argument("--machines", type=list_of(positive), metavar="N,...")
    parser.add_argument("--delays", type=list_of(not_negative), metavar="MS,...", help="one way")


def selected(given: argparse.Namespace, published: Sequence[Setting]) -> list[list[Setting]]:
    """Return the `published` settings, or else the grid that the options span, in groups that can share their machines.

    An option that is missing from a grid has its value in the first published setting.
    """
    settings = published
    if given.profiles or given.machines or given.delays:
        first = published[0]
        grid = product(given.profiles or [first.profile], given.machines or [first.machines], given.delays or [first.delay_ms])
        settings = [Setting(*values) for values in grid]
    return [list(group) for _, group in groupby(settings, lambda each: (each.profile, each.machines, each.delay_ms > 0))]
