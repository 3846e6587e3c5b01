"""Switch off the schedules and mechanisms of speculation one by one, and report the TPOT relative to that with all of them.

    python -m benchmarks ablation [--mechanisms A,B] [--seeds N]

Real sessions and policies run in virtual time, on the machines of `ablation_setups.py`. Each figure is a geometric mean over
acceptance rates and seeds. Where a schedule is switched off, the policy chooses among the others.

A mechanism stays only if some figure is at least 1.02. A safeguard is measured in the setup that it guards against.

docs/SPECULATION.md describes the five schedules. The other names mean:

    pipelining       every schedule that keeps several frames in flight
    groups           concurrent sessions plan for rounds that share their passes
    replicas         further pipelines verify one answer's drafts
    guard            pipelining stops when it measures slower than blocking would be
    competition      pass times reveal stages that share a host without saying so
    loss limit       a request stops drafting when it has fallen behind plain decoding
    replica account  replicas rest while they gain nothing
    outliers         the cost model tells a straggling pass from a change of speed
    learnt sharing   the cost model learns how much concurrent passes slow each other
    growing frames   frames stay small until their cost has been measured
    calibration      a drafter's confidences are corrected by the target's choices
    hop costs        the plan counts the CPU time of receiving and forwarding a frame
    other sessions   the plan counts the other sessions that wait at a stage
    floor            a draft must be likely enough to repay the delay that it causes
    due verdicts     the client predicts when the next verdicts arrive
    abandon          the client counts refuted frames that have not begun as dropped
    branch steps     one draft step continues several branches of the tree
    prefill gate     an idle drafter prefills only for a small share of the time
    probe            an idle drafter is tried again after some tokens
    doubt            the cost model starts over after a surprise that it has not checked
"""

import argparse
import asyncio
import math
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import cache
from itertools import product
from statistics import geometric_mean
from unittest import mock

from rich.console import Console
from rich.table import Table

from benchmarks.speculation.ablation_setups import SETUPS, Trial
from dsd_core.speculation.schedules.frame_size import FrameSize
from dsd_core.speculation.schedules.plan import BestBlocking, Measurements, Plans, best_blocking
from dsd_core.speculation.schedules.schedule import Schedule, ScheduleChoice, ScheduleReason, Situation, _in_rounds, _pipelined
from testbed.workload import WIDTH

ACCEPTANCE_RATES = (0.6, 0.8)
LINKS = {"LAN": 0.5, "homes": 25.0}
"""One-way delays in ms."""

Ratios = dict[tuple[str, str], float]
"""The TPOT without a mechanism over that with it, by setup and link."""


@dataclass(frozen=True)
class Mechanism:
    """The names in `schedules/` whose replacements switch a mechanism off, and the setups in which it can act."""

    replacements: Mapping[str, object]
    setups: Sequence[str]

    @contextmanager
    def switched_off(self) -> Iterator[None]:
        with ExitStack() as patches:
            for name, replacement in self.replacements.items():
                patches.enter_context(mock.patch(f"dsd_core.speculation.schedules.{name}", replacement))
            yield


def _rounds_instead_of_trees(plans: Plans, situation: Situation, reason: ScheduleReason) -> ScheduleChoice:
    choice = _pipelined(plans, situation, reason)
    return _in_rounds(plans, situation, reason) if choice.schedule is Schedule.TREES else choice


def _plan_at_least_one_draft(measured: Measurements, *, drafts_ahead: bool = False) -> BestBlocking:
    best = best_blocking(measured, drafts_ahead=drafts_ahead)
    return best if best.lookahead else replace(best, lookahead=1, min_probability=0.0)


_choose_rows = FrameSize.choose


def _choose_at_least_one_draft(
    size: FrameSize, tokens: Sequence[float], seconds: Sequence[float], new_graph_seconds: float, agreed: int = 0
) -> int:
    return max(_choose_rows(size, tokens, seconds, new_graph_seconds, agreed), min(2, len(tokens)))


BESIDE_A_STAGE = ("dense", "hybrid", "MoE", "MoE, experts in RAM")
"""The setups whose drafter shares a stage's GPU."""
APART = ("dense, drafter's own GPU", "own CPUs", "GPU-like")
ON_OWN = (*APART, "own CPUs, noise")
ON_SHARED = ("shared CPU", "shared CPU, noise", "thin stages")
FALSE_COSTS = ("rows said to be free", "costs far too high", "cores said to be shared", "shared host, not said")
LEFT_TO_THE_GUARD = ("shared host, not said, hybrid", "shared host, no costs said")
"""The shared hosts that `competition.py` cannot detect."""
WRONG = ("one node, wrong drafter", "confident, wrong drafter")
LYING = ("overconfident drafter", "confident, wrong drafter")
RECOVERING = ("one node, drafts turn good", "shared CPU, drafts turn good")
WARM = ("own CPUs, after a shared spell", "shared CPU, after dear rows", "shared CPU, noise, warm")
SCHEDULES = {
    "pipelining": Mechanism(
        {"schedule._reason_for_rounds": lambda *_: ScheduleReason.FASTEST},
        (*BESIDE_A_STAGE, *APART, "hybrid, MTP head", "two CPUs", "shared CPU"),
    ),
    "pipelined trees": Mechanism(
        {"schedule._pipelined": _rounds_instead_of_trees}, ("dense", "hybrid", "hybrid, MTP head", *APART)
    ),
    "taking turns": Mechanism({"plan.Measurements.takes_turns": False}, (*BESIDE_A_STAGE, "two CPUs", "shared CPU")),
    "idle drafting": Mechanism({"schedule._drafts_while_idle": lambda *_: False, "plan.FORESEEN_SHARE": 0.0}, BESIDE_A_STAGE),
    "rounds": Mechanism(
        {"schedule._reason_for_rounds": lambda *_: None},
        ("dense", "hybrid", "hybrid, MTP head", "dense, four sessions", "shared CPU"),
    ),
    "plain": Mechanism(
        {
            "plan.best_blocking": _plan_at_least_one_draft,
            "frame_size.FrameSize.choose": _choose_at_least_one_draft,
            "loss_limit.FIRST_ALLOWANCE": math.inf,
        },
        (*WRONG, "own CPUs, four sessions"),
    ),
    "groups": Mechanism({"estimates.Estimates.in_groups": lambda _, measured: measured}, ("dense, four sessions",)),
    "replicas": Mechanism({"replica_account.ReplicaAccount.pays": False}, ("replicas", "replicas, wrong drafter")),
}
MECHANISMS = SCHEDULES | {
    "guard": Mechanism({"guard.MAX_DEFICIT": math.inf}, (*FALSE_COSTS, *LEFT_TO_THE_GUARD, "shared CPU, noise")),
    "competition": Mechanism({"competition.Competition._can_tell": False}, ("shared host, not said", "own CPUs, noise")),
    "loss limit": Mechanism({"loss_limit.FIRST_ALLOWANCE": math.inf}, (*WRONG, "shared CPU", "one CPU, worst short answer")),
    "replica account": Mechanism({"replica_account.ReplicaAccount.pays": True}, ("replicas", "replicas, wrong drafter")),
    "outliers": Mechanism({"cost_model.OUTLIER": math.inf}, ("costs far too high", "own CPUs, noise", "shared CPU, noise")),
    "learnt sharing": Mechanism({"cost_model.log1p": lambda load: 0.0}, ("cores said to be shared", "shared CPU")),
    "growing frames": Mechanism({"cost_model.FIRST_ROWS": 64}, ("rows said to be free", "own CPUs")),
    "calibration": Mechanism({"reliability.Reliability.belief": lambda _, draft: draft.confidence}, LYING),
    "hop costs": Mechanism({"estimates.HOP_SECONDS": 0.0}, ON_SHARED),
    "other sessions": Mechanism({"estimates.MAX_OTHER_SESSIONS": 0}, ("own CPUs, four sessions",)),
    "floor": Mechanism({"plan.HARM_WEIGHT": 0.0}, (*ON_SHARED, "shared host, not said", "own CPUs, four sessions")),
    "due verdicts": Mechanism({"in_flight.StageQueue.next_due": lambda *_: math.inf}, ON_OWN),
    "abandon": Mechanism({"in_flight.StageQueue.abandon": lambda *_: None}, (*ON_OWN, "two CPUs")),
    "branch steps": Mechanism({"pipelined_trees.MAX_STEP_BRANCHES": 1}, ("dense, drafter's own GPU", "GPU-like")),
    "prefill gate": Mechanism({"planner.PROBE_SHARE": 1e9}, ("large drafter",)),
    "probe": Mechanism({"blocking.PROBE_AFTER": sys.maxsize}, (*RECOVERING, "one node, wrong drafter")),
    "doubt": Mechanism({"cost_model.CostModel.doubt": lambda _: None}, WARM),
}


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mechanisms", default=",".join(MECHANISMS), help="[default: %(default)s]")
    parser.add_argument("--seeds", type=int, default=2, metavar="N", help="texts per acceptance rate")
    parser.add_argument("--tokens", type=int, default=96, metavar="N", help="new tokens per request, up to 200")
    given = parser.parse_args(arguments)
    if unknown := set(given.mechanisms.split(",")) - MECHANISMS.keys():
        parser.error(f"there is no mechanism {min(unknown)}; choose from {', '.join(MECHANISMS)}")
    ratios = await measure(given.mechanisms.split(","), given.seeds, given.tokens)
    Console(width=WIDTH).print(summary(ratios))


async def measure(mechanisms: Sequence[str], seeds: int, tokens: int) -> dict[str, Ratios]:
    """Return the ratios of each mechanism, and print each of them to stderr."""

    def tpot(setup: str, link: str) -> float:
        trials = [Trial(LINKS[link], rate, seed, tokens) for rate in ACCEPTANCE_RATES for seed in range(seeds)]
        return geometric_mean(map(SETUPS[setup].tpot, trials))

    tpot_with_all = cache(tpot)
    ratios: dict[str, Ratios] = {name: {} for name in mechanisms}
    for name in mechanisms:
        for setup, link in product(MECHANISMS[name].setups, LINKS):
            with MECHANISMS[name].switched_off():
                without = tpot(setup, link)
            ratios[name][setup, link] = without / tpot_with_all(setup, link)
            print(f"{name}; {setup}; {link}: {ratios[name][setup, link]:.3f}", file=sys.stderr)
            await asyncio.sleep(0)  # A stop signal takes effect only here.
    return ratios


def summary(ratios: Mapping[str, Ratios]) -> Table:
    table = Table("switched off", "at most", "where", "at least", "where", title="Relative TPOT, simulated")
    for name, measured in ratios.items():
        ranked = sorted(measured, key=measured.__getitem__)
        most, least = ranked[-1], ranked[0]
        table.add_row(name, f"{measured[most]:.3f}", "; ".join(most), f"{measured[least]:.3f}", "; ".join(least))
    return table
