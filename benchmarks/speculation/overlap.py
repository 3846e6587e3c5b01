"""Find what a hybrid with its draft head could gain on two GPUs if both worked at once. Everything is simulated.

    rounds           | tip a b c | . . . . . |                    the first GPU
                     | . . . . . | tip a b c | head |             the second
    a further frame  | tip a b c | d e f g   | . . . . . |
                     | head . .  | tip a b c | d e f g   | head |

The real policy runs in virtual time: as it is, in rounds of the best fixed depth, and in the best of its pipelined plans. The
limit is that of an ideal further frame, for which DSD has no schedule: the head drafts it while the first is on its way, is as
often right at any depth, and a refuted frame costs nothing. Speeds are relative to rounds.
"""

import argparse
import asyncio
import math
from collections.abc import Sequence
from dataclasses import replace
from itertools import product, takewhile
from unittest import mock

from rich.console import Console
from rich.table import Table

from benchmarks.option_types import list_of, positive
from dsd_core.speculation.frames import MAX_HEAD_DEPTH
from dsd_core.speculation.schedules import guard, head_depth
from dsd_core.speculation.schedules.head_plan import MAX_FIRST_THRESHOLD, HeadCosts, HeadPlan, plan_head
from dsd_core.speculation.schedules.plan import Measurements
from dsd_engine.weights.gguf.recurrent import MAX_SNAPSHOTS
from testbed.emulation.gpu_profiles import PROFILES, STATE_BYTES
from testbed.emulation.gpu_world import FREE_HOST, RACE_HOST, Gpus, curve_of
from testbed.emulation.simulated_turns import HITS, MAX_TURNS, take_turns
from testbed.emulation.virtual_time import acceptance
from testbed.workload import WIDTH

HOSTS = {"none": FREE_HOST, "test bed": replace(RACE_HOST, jitter=0.0, busy_share=0.0)}
ROUND_DEPTHS = range(3, MAX_SNAPSHOTS + 1)
PIPELINES = ((2, 2), (4, 4), (MAX_HEAD_DEPTH, 4))
"""The head's depth and the rows per frame. Frames of one row are slower on dense models."""


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--profiles", type=list_of(str), default="dense-12gb,fast-dense", metavar="NAME,...", help="(%(default)s)")
    add("--turns", type=positive, default=4, metavar="N", help=f"of 128 tokens each, up to {MAX_TURNS} (%(default)s)")
    given = parser.parse_args(arguments)
    if unknown := set(given.profiles) - PROFILES.keys():
        parser.error(f"there is no profile {min(unknown)}; choose from {', '.join(PROFILES)}")
    if given.turns > MAX_TURNS:
        parser.error(f"the simulated text is too short for {given.turns} turns; ask for at most {MAX_TURNS}")
    columns = "profile", "host time", "rounds, ms", "the default", "pipelined", "limit", "limit without new graphs"
    table = Table(*columns, title="A hybrid with its head on two GPUs, simulated")
    for name, host in product(given.profiles, HOSTS):
        gpus = Gpus(PROFILES[name], host=HOSTS[host])
        rounds = min(_forced_tpot(gpus, given.turns, depth) for depth in ROUND_DEPTHS)
        pipelined = min(_forced_tpot(gpus, given.turns, *each) for each in PIPELINES)
        default = take_turns(gpus, is_hybrid=True, model=None, turns=given.turns).tpot
        speeds = rounds / default, rounds / pipelined, limit(gpus, keeps_graphs=False), limit(gpus, keeps_graphs=True)
        table.add_row(name, host, f"{rounds:.1f}", *(f"{speed:.2f}" for speed in speeds))
        await asyncio.sleep(0)  # lets a stop signal through
    Console(width=WIDTH).print(table)


def _forced_tpot(gpus: Gpus, turns: int, depth: int, frame_rows: int | None = None) -> float:
    """Return the TPOT in ms at a fixed depth of the head: in rounds, or pipelined in frames of `frame_rows` rows."""

    def forced(measured: Measurements, costs: HeadCosts, present_depth: int) -> HeadPlan:
        free = plan_head(measured, costs, present_depth)
        return HeadPlan(depth, free.token_seconds, replace(free.rounds, lookahead=depth), frame_rows, MAX_FIRST_THRESHOLD)

    with mock.patch.object(head_depth, "plan_head", forced), mock.patch.object(guard, "MAX_DEFICIT", math.inf):
        return take_turns(gpus, is_hybrid=True, model=None, turns=turns).tpot


def limit(gpus: Gpus, *, keeps_graphs: bool) -> float:
    """Return the speed of the best rounds with a further frame over that of the best without, which keep their graphs."""
    depths = range(MAX_SNAPSHOTS + 1)
    alone = min(_ideal_tpot(gpus, first, 0, keeps_graphs=True) for first in depths)
    sizes = [(first, further) for first in depths for further in range(1, MAX_SNAPSHOTS + 2)]
    return alone / min(_ideal_tpot(gpus, *each, keeps_graphs=keeps_graphs) for each in sizes)


def _ideal_tpot(gpus: Gpus, first: int, further: int, *, keeps_graphs: bool) -> float:
    """Return the TPOT in ms of rounds with `first` drafts behind the tip, and so many more in a `further` frame."""
    hop, step = gpus.delay + gpus.host.hop, gpus.profile.head_step_ms + gpus.host.head_step
    first_pass = _stage_ms(gpus, 1 + first, keeps_graphs=keeps_graphs)
    further_pass = _stage_ms(gpus, max(further, 1), keeps_graphs=keeps_graphs)
    # The times count from the last verdict, and the head's steps occupy the second GPU.
    first_leaves, all_drafted = first * step + 2 * hop + first_pass, (first + further) * step
    first_ends = max(first_leaves + hop, all_drafted) + first_pass
    further_leaves = max(first_leaves, all_drafted + 2 * hop) + further_pass
    further_ends = max(further_leaves + hop, first_ends) + further_pass

    ranks, place, milliseconds = acceptance(HITS).ranks, 0, 0.0
    while place < len(ranks):
        right = len(list(takewhile(lambda rank: rank == 1, ranks[place : place + first + further])))
        milliseconds += further_ends if right > first else first_ends
        place += 1 + right
    return milliseconds / place


def _stage_ms(gpus: Gpus, rows: int, *, keeps_graphs: bool) -> float:
    """Return the time of a pass through half of the model, with its snapshots and the host's work."""
    profile, host = gpus.profile, gpus.host
    layers = 1000 * curve_of(profile.target, 0.5).seconds(rows)
    snapshots = 1000 * (rows - 1) * STATE_BYTES / profile.bytes_per_second
    new_graph = 0.0 if keeps_graphs else 0.5 * profile.rebuild_share * profile.target[1] + host.new_graph
    return layers + snapshots + new_graph + host.around_pass + host.row * (rows - 1)
