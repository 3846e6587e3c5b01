"""Simulate a 14B on gaming GPUs at a round trip of 140 ms and 20 Mbit/s, and print its tokens per second on code and prose.

    python -m benchmarks distance [--answers N]

The real session and schedules replay greedy answers in virtual time, so every run prints the same. One caller asks for code and
prose in turn, with default settings. Each answer is timed from its first token to its last. The links have no loss or jitter.

`testbed/emulation/ocean.py` has the machines and the recordings. In a split, the user's card has the drafter and 9 of the 48
layers. The line without host work leaves out the CPUs' time and that of new CUDA graphs.
"""

import argparse
import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from rich.console import Console
from rich.table import Table

from benchmarks.option_types import positive
from dsd_core.speculation.schedules.schedule import Schedule
from testbed.emulation import ocean
from testbed.emulation.gpu_world import FREE_HOST, Gpus
from testbed.emulation.ocean import KINDS, SMALL_DRAFTER, RecordedDrafter
from testbed.emulation.replay_world import GpuReplayWorld
from testbed.workload import WIDTH


@dataclass(frozen=True)
class Setup:
    drafter: RecordedDrafter
    machines: Callable[[RecordedDrafter], Gpus]
    decodes_ahead: bool = False
    """Whether the far node offers to decode ahead, with its own copy of the drafter."""

    def replay(self, answers: int) -> list[GpuReplayWorld]:
        """Answer so many requests of each kind."""
        new_world = ocean.worlds_with_node_drafter(self.drafter) if self.decodes_ahead else GpuReplayWorld
        return ocean.replay(self.drafter.traces()[: answers * len(KINDS)], self.machines(self.drafter), new_world)


def _split_without_host_work(drafter: RecordedDrafter) -> Gpus:
    machines = ocean.split(drafter)
    return replace(machines, profile=replace(machines.profile, rebuild_share=0.0), host=FREE_HOST)


SETUPS = {
    "split": Setup(ocean.default_drafter(), ocean.split),
    "the same without host work": Setup(ocean.default_drafter(), _split_without_host_work),
    "split without spare memory": Setup(ocean.default_drafter(free_bytes=0), ocean.split),
    "whole on the far card, decoding ahead": Setup(SMALL_DRAFTER, ocean.whole_far, decodes_ahead=True),
    "the same with the drafter at the user's": Setup(SMALL_DRAFTER, ocean.whole_far),
}


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--answers", type=positive, default=4, metavar="N", help="of each kind, at most (%(default)s)")
    given = parser.parse_args(arguments)
    table = Table("setup", "drafter", *KINDS, "schedule", title="Tokens per second, simulated")
    for name, setup in SETUPS.items():
        worlds = setup.replay(given.answers)
        speeds = [ocean.tokens_per_second(worlds[first :: len(KINDS)]) for first in range(len(KINDS))]
        table.add_row(name, setup.drafter.name, *(f"{speed:.1f}" for speed in speeds), main_schedule(worlds))
        await asyncio.sleep(0)  # A stop signal takes effect only here.
    Console(width=WIDTH).print(table)


def main_schedule(worlds: Sequence[GpuReplayWorld]) -> Schedule:
    """Return the schedule under which the clients committed the most tokens."""
    [((schedule, _), _)] = sum((world.session.counts.scheduled for world in worlds), Counter()).most_common(1)
    return schedule
