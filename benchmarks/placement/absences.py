"""Simulate what absent machines cost an agent that talks to a 70B: failed turns, moves, rows prefilled again, and delay.

    python -m benchmarks absences [--only week|brief|long|volunteers] [--tokens N] [--seed S]

`week` lets a week's blips, sleeps, reboots and power cuts happen to three homes, and skips most of the calm between them.
`brief` and `long` take one stage away beside a spare. `volunteers` is a public swarm whose members come and go. The
nodes and the client are real, and their machines, the network and the clock are simulated.

The KV cache is in q8_0. Uplinks carry 20 Mbit/s, downloads 100 Mbit/s, and disks 500 MB/s. A turn adds 300 tokens and gets 24,
without drafts or audits. The better choice in hindsight counts no time for noticing and reconnecting. After a power cut in an
answer, a conversation is found only in whole blocks of 128 tokens. One within seconds of a turn also loses that turn.

In `week`, one turn meets each absence and another follows it. Only the 60 s after an absence and the 390 s before the next are
computed, and the clock jumps over the rest, so caches and records age as in a true week. Placement counts only the computed
time, which is long enough that no machine seems to flap. `--calm-seconds inf` skips nothing.

In `volunteers`, half of the machines leave without notice, and each newcomer downloads its layers. Agents take a turn a minute.
`--speed-up` shortens stays and downloads alike. A virtual second takes up to 0.5 s of CPU time.
"""

import argparse
import asyncio
import logging
import math
from collections.abc import Sequence
from functools import partial
from statistics import median
from typing import get_args

from rich.console import Console
from rich.table import Table

from testbed.simulation.absences import BRIEF, CALM_SECONDS, Absence, Spare, cost_absences, live_week, serve_with_volunteers
from testbed.simulation.world import simulate

WEEK_SPARES: tuple[Spare, ...] = ("none", "free")
LONG: tuple[tuple[Spare, Absence], ...] = (
    ("replica", Absence("reboot", 60.0, turn_after=5.0)),
    ("replica", Absence("sleep", 150.0)),
    ("replica", Absence("sleep", 260.0)),
    ("replica", Absence("power cut", 540.0, turn_after=5.0)),
    ("none", Absence("power cut", 540.0, turn_after=5.0)),
    ("replica", Absence("power cut", math.inf)),
    ("free", Absence("power cut", math.inf)),
)
"""Each case gets a swarm of its own, since a failover leaves the conversation cached twice."""
STAY_SECONDS = 7200.0


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=TABLES, action="append")
    parser.add_argument("--spare", choices=get_args(Spare), action="append", help="limits `week` and `long` to these")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--tokens", type=int, default=100_000, help="of the conversation in `brief` and `long`")
    parser.add_argument("--week-tokens", type=int, default=12_000, help="of the conversation when the week begins")
    parser.add_argument("--days", type=int, default=7, choices=range(1, 8), help="whose absences happen in `week`")
    parser.add_argument("--calm-seconds", type=float, default=CALM_SECONDS, help="computed before each absence of the week")
    parser.add_argument("--volunteers", type=int, default=30)
    parser.add_argument("--minutes", type=float, default=150.0, help="for which the volunteers serve")
    parser.add_argument("--agents", type=int, default=4, help="who each ask the volunteers once a minute")
    parser.add_argument("--speed-up", type=float, default=1.0, help="of the volunteers' stays and downloads")
    given = parser.parse_args(arguments)
    logging.root.addHandler(quiet := logging.NullHandler())
    try:
        for name in given.only or TABLES:
            Console(width=128).print(await asyncio.to_thread(TABLES[name], given))
    finally:
        logging.root.removeHandler(quiet)


def week_table(given: argparse.Namespace) -> Table:
    columns = "spare", "absences", "turns", "failed", "moves", "cached rows again"
    table = Table(*columns, title=f"The absences of {given.days} days in three homes (simulated)")
    for spare in given.spare or WEEK_SPARES:
        scenario = partial(live_week, tokens=given.week_tokens, spare=spare, days=given.days, calm_seconds=given.calm_seconds)
        week = simulate(scenario, given.seed)
        failed, again = sum(not turn.is_answered for turn in week.turns), sum(turn.cached_again for turn in week.turns)
        table.add_row(spare, *map(str, (week.absences, len(week.turns), failed, week.moves, again)))
    return table


def brief_table(given: argparse.Namespace) -> Table:
    return cost_table(given, [("replica", BRIEF)])


def long_table(given: argparse.Namespace) -> Table:
    return cost_table(given, [(spare, [absence]) for spare, absence in LONG if not given.spare or spare in given.spare])


def cost_table(given: argparse.Namespace, runs: Sequence[tuple[Spare, Sequence[Absence]]]) -> Table:
    columns = "spare", "absence", "failed attempts", "cached rows again", "delay, s", "waiting", "replacing", "over the better"
    table = Table(*columns, title=f"A turn at {given.tokens:,} tokens, and the two choices in hindsight (simulated)")
    for spare, absences in runs:
        for cost in simulate(partial(cost_absences, tokens=given.tokens, spare=spare, absences=absences), given.seed):
            seconds = (f"{each:.0f}" for each in (cost.delay, cost.waiting, cost.replacing))
            counts = str(len(cost.turn.errors)), str(cost.cached_again)
            table.add_row(spare, str(cost.absence), *counts, *seconds, f"{cost.regret:.2f}")
    return table


def volunteers_table(given: argparse.Namespace) -> Table:
    columns = "volunteers", "minutes", "departures", "of a stage in use", "turns", "answered", "median, s", "slowest, s"
    table = Table(*columns, title=f"Volunteers who stay {STAY_SECONDS / 60 / given.speed_up:g} minutes on average (simulated)")
    scenario = partial(
        serve_with_volunteers, volunteers=given.volunteers, stay_seconds=STAY_SECONDS, seconds=60 * given.minutes,
        agents=given.agents, speed_up=given.speed_up,
    )  # fmt: skip
    crowd = simulate(scenario, given.seed)
    seconds = [turn.seconds for turn in crowd.turns if turn.is_answered]
    counts = given.volunteers, f"{given.minutes:g}", crowd.departures, crowd.lost_stages, len(crowd.turns)
    times = (f"{pick(seconds or [math.nan]):.0f}" for pick in (median, max))
    table.add_row(*map(str, counts), f"{len(seconds) / len(crowd.turns):.1%}", *times)
    table.caption = "\n".join(error for turn in crowd.turns for error in turn.errors)
    return table


TABLES = {"week": week_table, "brief": brief_table, "long": long_table, "volunteers": volunteers_table}
