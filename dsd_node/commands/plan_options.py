"""The options that only `plan` has, and what `dsd plan` tells that command about its home. This module imports quickly."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import click

from dsd_core.cli.option_types import PerCallOption

if TYPE_CHECKING:
    from dsd_node.forecast.machines import SwarmMachine

MAX_ROUND_TRIP_MS = 2000
"""Twice that of a geostationary satellite link."""


MACHINES = PerCallOption(
    ["--machines"],
    metavar="GB+GB",
    help="Plan for PCs with GPUs of these sizes, such as 16+12. 24/64 is a PC with 64 GB of RAM, mac32 a Mac of 32 GB, and "
    "halo128 a Strix Halo. [default: the running swarm of dsd up, or else this machine]",
)
ROUND_TRIP = PerCallOption(
    ["--round-trip"],
    type=click.IntRange(1, MAX_ROUND_TRIP_MS),
    metavar="MS",
    help="Plan for this round trip between the machines, in milliseconds. You are at the first of --machines, or this far from "
    "a lone one. [default: as the running swarm measures it, or else a LAN]",
)


@dataclass(frozen=True, slots=True)
class PlanningHome:
    """The `obj` of click's context under `dsd plan`."""

    running_machines: "Callable[[], Sequence[SwarmMachine]]" = tuple
    """Asks the swarm for its machines."""
    typed_flags: frozenset[str] = frozenset()
    """The flags on the command line. They apply to all machines, whereas a saved option is only this one's."""
    wants_drafter: bool = True
