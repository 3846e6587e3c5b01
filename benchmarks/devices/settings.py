"""The settings that a step of `devices` measures, and the options that select them."""

import argparse
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import product
from pathlib import Path

from benchmarks.devices.machines import THIS_CHECKOUT
from benchmarks.option_types import list_of, names_from, positive
from testbed.emulation.device_time import Gpus
from testbed.emulation.gpu_profiles import LINKS, PROFILES
from testbed.emulation.internet import Uplink
from testbed.emulation.thin_model import ThinPair
from testbed.emulation.wide_model import VOCAB_SIZE, cached_pair

PROMPTS = 6
"""The default number of prompts. The TPOTs of single ones vary by a fifth, since their texts differ."""
TABLE_WIDTH = 170


@dataclass(frozen=True, slots=True)
class Setting:
    """A key of PROFILES, a number of machines, and a key of LINKS."""

    profile: str
    machines: int
    link: str = "lan"

    @property
    def uplink(self) -> Uplink:
        return LINKS[self.link]

    def __str__(self) -> str:
        return f"{self.profile}, " + (f"{self.machines} machines, {self.link}" if self.machines > 1 else "1 machine")


def slowed(uplink: Uplink, factor: int) -> Uplink:
    """Return a link whose times are all `factor` times as long."""
    times = {name: factor * getattr(uplink, name) for name in ("delay_ms", "jitter_ms", "queue_ms")}
    return replace(uplink, mbit=uplink.mbit and uplink.mbit / factor, **times)


def step_parser(step: str, description: str | None) -> argparse.ArgumentParser:
    program = f"python -m benchmarks devices {step}"
    return argparse.ArgumentParser(program, description=description, formatter_class=argparse.RawDescriptionHelpFormatter)


def add_rpc_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rpc", type=Path, metavar="DIR", help="also run llama.cpp's RPC, whose programs are in DIR")


def add_repeats_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--repeats", type=positive, default=PROMPTS, metavar="N", help="prompts (%(default)s)")


def add_grid_options(parser: argparse.ArgumentParser) -> None:
    """Add the options that `selected` reads."""
    parser.add_argument("--profiles", type=names_from(PROFILES), metavar=",".join(PROFILES))
    parser.add_argument("--machines", type=list_of(positive), metavar="N,...")
    parser.add_argument("--links", type=names_from(LINKS), metavar=",".join(LINKS))


def selected(given: argparse.Namespace, published: Sequence[Setting]) -> list[Setting]:
    """Return the `published` settings, or else the grid that the options span.

    An option that is missing from a grid has its value in the first published setting.
    """
    if not (given.profiles or given.machines or given.links):
        return list(published)
    first = published[0]
    grid = product(given.profiles or [first.profile], given.machines or [first.machines], given.links or [first.link])
    return [Setting(*values) for values in grid]


def add_model_options(parser: argparse.ArgumentParser) -> None:
    """Add the options that `wide_pair` reads."""
    add = parser.add_argument
    add("--width", type=positive, metavar="N", help="of the hidden states, a multiple of 32 (the profile's)")
    add("--vocabulary", type=positive, default=VOCAB_SIZE, metavar="N", help="(%(default)s)")
    add("--models", type=Path, default=Path("build/models"), metavar="DIR", help="reused or made (%(default)s)")


def wide_pair(given: argparse.Namespace, setting: Setting) -> tuple[ThinPair, Gpus]:
    """Return the models of a setting and its GPUs. Each machine gets one layer, which keeps the real computation small."""
    profile, layers = PROFILES[setting.profile], max(2, setting.machines)
    return cached_pair(given.models, given.width or profile.width, layers, given.vocabulary), Gpus(profile, layers)


def checkouts(against: Path | None) -> dict[str, Path]:
    """Return this checkout and the one to compare it with, by a suffix for their labels."""
    return {"": THIS_CHECKOUT} | ({f" ({against.name})": against} if against else {})
