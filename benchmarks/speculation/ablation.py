"""Switch off mechanisms of the speculation controller one by one, and report the TPOT relative to that with all of them.

    python -m benchmarks ablation [--parts simulated,live] [--mechanisms A,B] [--seeds N]

simulated   clients in virtual time: own, shared and GPU-like machines, with noise, with false costs and after bad spells. Each
            figure is a geometric mean over acceptance rates and seeds
live        the thin pair (emulation/thin_model.py) on three nodes of this machine, behind emulated links

Each of these stays in the controller only if some figure is above 1.03, or if it keeps a guarantee of docs/DESIGN.md.
"""

import argparse
import asyncio
import math
import sys
import tempfile
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace
from pathlib import Path
from statistics import geometric_mean, median
from typing import Any
from unittest import mock

from rich.console import Console
from rich.table import Table

from dsd_client import SamplingParams
from dsd_client.client import Client
from dsd_client.session.warm_start import WarmStartCache
from dsd_core.speculation.schedules.estimates import DRAFT_SHARE, Estimates
from dsd_core.speculation.schedules.streaming import Streaming, WarmState
from testbed.emulation.cpu_world import GPU_LIKE, MEMORY_BOUND, REAL_PAIR, ROUGH, STAGES, CpuWorld, Machines, curve
from testbed.emulation.crowd import Crowd
from testbed.emulation.linked_swarm import linked_swarm
from testbed.emulation.thin_model import QWEN_VOCAB_SIZE, write_pair
from testbed.emulation.virtual_time import Acceptance, acceptance
from testbed.workload import WIDTH, numbers

ACCEPTANCE_RATES = (0.6, 0.8)
TEXT_TOKENS = 200
"""The part of a long simulated text that each seed gets."""
LONG_ANSWER_TOKENS = 600
"""The length of an answer whose drafts begin badly. The drafter is then dropped, and there is time to find it again."""
LIVE_PROMPT = list(range(300, 308))
"""Token ids above the thin pair's control and byte tokens."""


@dataclass(frozen=True)
class Setting:
    """Simulated machines, the fields of their advertised costs that are false, and the sessions that use them."""

    machines: Machines
    advertised: Mapping[str, Any] = field(default_factory=dict)
    is_drafter_wrong: bool = False
    confidence: float | None = None
    """The confidence that the drafter always claims, instead of a calibrated one."""
    draft_share: float = DRAFT_SHARE
    sessions: int = 1
    earlier: Machines | None = None
    """The true costs during an earlier request of the same client, which is not timed. Without one, the client is cold."""
    wrong_tokens: int = 0
    """The tokens at the start of a long answer for which all drafts are wrong."""


OWN, SHARED, GPU = Machines(), Machines(REAL_PAIR, draft=17, shared=True), Machines(GPU_LIKE, draft=2)
ONE_NODE = Machines(curve(5.25, 5.5, 6, 7, 13, stages=1), 2, stages=1)
SETTINGS = {
    "own CPUs": Setting(OWN),
    "shared CPU": Setting(SHARED),
    "GPU-like": Setting(GPU),
    "own CPUs, noise": Setting(replace(OWN, weather=ROUGH)),
    "shared CPU, noise": Setting(replace(SHARED, weather=ROUGH)),
    "rows said to be free": Setting(OWN, {"stages": (curve(40, 40, 40, 40, 40),) * STAGES}),
    "costs far too high": Setting(SHARED, {"stages": (curve(4e3, 4e4, 1e5, 2e5, 1e6),) * STAGES}),
    "cores said to be shared": Setting(OWN, {"stages_share_cores": True, "drafter_stage": 0}),
    "shared host, not said": Setting(replace(GPU, shared=True, hop=5), {"stages_share_cores": False, "drafter_stage": None}),
    "large drafter": Setting(replace(SHARED, draft=48), draft_share=0.5),
    "thin stages": Setting(Machines(curve(1.8, 2.8, 4.8, 9, 34), draft=1.5, shared=True, hop=0.8)),
    "one node, wrong drafter": Setting(ONE_NODE, is_drafter_wrong=True),
    "overconfident drafter": Setting(OWN, confidence=0.99),
    "confident, wrong drafter": Setting(SHARED, is_drafter_wrong=True, confidence=0.99),
    "four sessions": Setting(OWN, sessions=4),
    "one node, drafts turn good": Setting(ONE_NODE, wrong_tokens=100),
    "shared CPU, drafts turn good": Setting(Machines(MEMORY_BOUND, shared=True), wrong_tokens=100),
    "own CPUs, after a shared spell": Setting(OWN, earlier=replace(OWN, shared=True)),
    "shared CPU, after dear rows": Setting(Machines(MEMORY_BOUND, shared=True), earlier=SHARED),
    "shared CPU, noise, warm": Setting(replace(SHARED, weather=ROUGH), earlier=replace(SHARED, weather=ROUGH)),
}


@dataclass(frozen=True)
class Mechanism:
    """The name in `lookahead/` whose replacement switches a mechanism off, and the settings in which it can act."""

    name: str
    replacement: object
    settings: Sequence[str]

    def switched_off(self) -> AbstractContextManager[object]:
        return mock.patch(f"dsd_core.speculation.schedules.{self.name}", self.replacement)


ON_OWN = ("own CPUs", "GPU-like", "own CPUs, noise")
ON_SHARED = ("shared CPU", "shared CPU, noise", "thin stages")
FALSE_COSTS = ("rows said to be free", "costs far too high", "cores said to be shared", "shared host, not said")
WRONG = ("one node, wrong drafter",)
LYING = ("overconfident drafter", "confident, wrong drafter")
RECOVERING = ("one node, drafts turn good", "shared CPU, drafts turn good")
WARM = ("own CPUs, after a shared spell", "shared CPU, after dear rows", "shared CPU, noise, warm")
MECHANISMS = {
    "guard": Mechanism("guard.MAX_DEFICIT", math.inf, (*FALSE_COSTS, "shared CPU, noise")),
    "outliers": Mechanism("cost_model.OUTLIER", math.inf, ("costs far too high", "own CPUs, noise", "shared CPU, noise")),
    "learnt sharing": Mechanism("cost_model.log1p", lambda load: 0.0, ("cores said to be shared", "shared CPU")),
    "growing frames": Mechanism("cost_model.FIRST_ROWS", 64, ("rows said to be free", "own CPUs")),
    "calibration": Mechanism("reliability.Reliability.belief", lambda _, draft: draft.confidence, LYING),
    "hop costs": Mechanism("estimates.HOP_SECONDS", 0.0, ON_SHARED),
    "run-ahead": Mechanism("estimates.PipelineCosts.runs_ahead", False, WRONG),
    "other sessions": Mechanism("estimates.MAX_OTHER_SESSIONS", 0, ("four sessions",)),
    "floor": Mechanism("plan.HARM_WEIGHT", 0.0, (*ON_SHARED, "shared host, not said")),
    "hold": Mechanism("plan.HOLD_WEIGHT", math.inf, ON_SHARED),
    "due verdicts": Mechanism("in_flight.StageQueue.next_due", lambda *_: math.inf, ON_OWN),
    "abandon": Mechanism("in_flight.StageQueue.abandon", lambda *_: None, ON_OWN),
    "branch steps": Mechanism("pipelined_trees.MAX_STEP_BRANCHES", 1, ("GPU-like",)),
    "prefill gate": Mechanism("planner.PROBE_SHARE", 1e9, ("large drafter",)),
    "probe": Mechanism("one_at_a_time.PROBE_AFTER", sys.maxsize, (*RECOVERING, *WRONG)),
    "doubt": Mechanism("cost_model.CostModel.doubt", lambda _: None, WARM),
}


async def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", default="simulated,live", help="the parts to run")
    parser.add_argument("--mechanisms", default=",".join(MECHANISMS), help="[default: %(default)s]")
    parser.add_argument("--delays", type=numbers, default=[0.5, 10, 50], metavar="MS,...", help="simulated one-way delays")
    parser.add_argument("--seeds", type=int, default=2, metavar="N", help="texts per acceptance rate, and live requests")
    parser.add_argument("--tokens", type=int, default=96, metavar="N", help="new tokens per request, up to 128")
    parser.add_argument("--live-delay", type=float, default=10, metavar="MS", help="one-way delay of the live links")
    parser.add_argument("--vocabulary", type=int, default=QWEN_VOCAB_SIZE, metavar="N", help="of the live pair")
    given = parser.parse_args(arguments)
    if unknown := set(given.mechanisms.split(",")) - MECHANISMS.keys():
        parser.error(f"there is no mechanism {min(unknown)}; choose from {', '.join(MECHANISMS)}")
    mechanisms = {name: MECHANISMS[name] for name in given.mechanisms.split(",")}
    if "simulated" in given.parts.split(","):
        Console(width=WIDTH).print(await simulated(mechanisms, given.delays, given.seeds, given.tokens))
    if "live" in given.parts.split(","):
        Console(width=WIDTH).print(await live(mechanisms, given.live_delay, given.seeds, given.tokens, given.vocabulary))


async def simulated(mechanisms: Mapping[str, Mechanism], delays: Sequence[float], seeds: int, tokens: int) -> Table:
    table = Table("switched off", "setting", *(f"{delay:g} ms" for delay in delays), title="Relative TPOT, simulated")
    whole: dict[str, list[float]] = {}
    for label, mechanism in mechanisms.items():
        for name in mechanism.settings:
            if name not in whole:
                whole[name] = [_tpot(SETTINGS[name], delay, seeds, tokens) for delay in delays]
            with mechanism.switched_off():
                without = [_tpot(SETTINGS[name], delay, seeds, tokens) for delay in delays]
            ratios = [f"{one / other:.2f}" for one, other in zip(without, whole[name], strict=True)]
            table.add_row(label, name, *ratios)
            print(f"{label}; {name}:", *ratios, file=sys.stderr)
            await asyncio.sleep(0)  # A stop signal takes effect only here.
    return table


def _tpot(setting: Setting, delay: float, seeds: int, tokens: int) -> float:
    worlds: list[CpuWorld] = []
    for rate in ACCEPTANCE_RATES:
        texts = [_text(setting, rate, seed) for seed in range(max(seeds, setting.sessions))]
        if setting.sessions > 1:
            worlds += Crowd(texts[: setting.sessions], delay, setting.machines).answer(tokens)
            continue
        worlds += [_answer(setting, text, delay, seed, tokens) for seed, text in enumerate(texts)]
    return geometric_mean(world.tpot() for world in worlds)


def _answer(setting: Setting, text: Acceptance, delay: float, seed: int, tokens: int) -> CpuWorld:
    state, machines = WarmState(Estimates(setting.draft_share)), setting.machines
    if setting.earlier is not None:
        usual = {
            "stages": (machines.real,) * machines.stages,
            "stages_share_cores": machines.shared,
            "drafter_stage": 0 if machines.shared else None,
        }
        CpuWorld(Streaming(state=state), text, delay, setting.earlier, seed, **usual).answer(tokens)
    world = CpuWorld(Streaming(state=state), text, delay, machines, seed, **setting.advertised)
    return world.answer(LONG_ANSWER_TOKENS if setting.wrong_tokens else tokens)


def _text(setting: Setting, rate: float, seed: int) -> Acceptance:
    if setting.wrong_tokens:
        whole = acceptance(rate, seed=1 + seed)
        return replace(whole, ranks=[0] * setting.wrong_tokens + list(whole.ranks[setting.wrong_tokens :]))
    whole = acceptance(rate, seed=1 + seed // 10)
    part = slice(seed % 10 * TEXT_TOKENS, (seed % 10 + 1) * TEXT_TOKENS)
    ranks = [0] * TEXT_TOKENS if setting.is_drafter_wrong else whole.ranks[part]
    if setting.confidence is not None:
        return Acceptance(ranks, [setting.confidence] * TEXT_TOKENS, [setting.confidence])
    return Acceptance(ranks, whole.beliefs[part], whole.beliefs_off_the_path)


async def live(mechanisms: Mapping[str, Mechanism], delay: float, repeats: int, tokens: int, vocabulary: int) -> Table:
    """Let the mechanisms that act on shared cores take turns on one prompt. Every request starts with a cold controller."""
    variants: dict[str, Mechanism | None] = {"nothing": None}
    variants |= {label: each for label, each in mechanisms.items() if not set(each.settings).isdisjoint(ON_SHARED)}
    tpots = defaultdict[str, list[float]](list)
    with tempfile.TemporaryDirectory(prefix="dsd-ablation-") as folder:
        pair = write_pair(Path(folder), vocabulary)
        target, drafter = str(pair.target), str(pair.drafter)
        async with linked_swarm(STAGES, model=target) as linked:
            await linked.links.set_delay(delay / 1e3)
            async with Client(linked.swarm.joins, target, drafter) as client:
                await _live_tpot(client, tokens, caller="warm-up")
                for repeat in range(repeats):
                    for label, mechanism in variants.items():
                        with mechanism.switched_off() if mechanism else nullcontext():
                            tpots[label].append(await _live_tpot(client, tokens, caller=f"{label} {repeat}"))
    table = Table("switched off", "TPOT, ms", "relative", title=f"Thin pair, live, {delay:g} ms")
    for label, measured in tpots.items():
        table.add_row(label, f"{median(measured):.1f}", f"{median(measured) / median(tpots['nothing']):.2f}")
    return table


async def _live_tpot(client: Client, tokens: int, caller: str) -> float:
    """Return one request's TPOT in ms. Each `caller` has a draft cache of its own."""
    with mock.patch.object(WarmStartCache, "give_back"):
        result = await client.generate(LIVE_PROMPT, max_new_tokens=tokens, sampling=SamplingParams(), caller=caller)
    return 1e3 * (result.stats.seconds - result.stats.seconds_to_first_token) / (tokens - 1)
