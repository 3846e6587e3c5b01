"""The simulated machines on which `ablation` switches mechanisms off."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from statistics import geometric_mean
from typing import Any, Protocol

from dsd_core.speculation.costs import CostCurve, PipelineCosts
from dsd_core.speculation.drafting.draft_cache import DraftCache
from dsd_core.speculation.schedules.estimates import DRAFT_SHARE, Estimates
from dsd_core.speculation.schedules.streaming import Streaming, WarmState
from dsd_engine.weights.gguf.recurrent import MAX_SNAPSHOTS
from testbed.emulation.cpu_world import GPU_LIKE, MEMORY_BOUND, REAL_PAIR, ROUGH, STAGES, CpuWorld, Machines, curve
from testbed.emulation.crowd import Crowd
from testbed.emulation.gpu_profiles import PROFILES
from testbed.emulation.gpu_world import RACE_HOST, Gpus, GpuWorld, Rig
from testbed.emulation.head_world import GpuHeadWorld
from testbed.emulation.hybrid_world import hybrid_rig
from testbed.emulation.recorded import SMOLLM2_REQUESTS, Trace, read_recording
from testbed.emulation.replay_world import ONE_CORE, TWO_CPUS, CpuRigWorld, ReplayWorld
from testbed.emulation.simulated_turns import HYBRID_SEQUENCES
from testbed.emulation.virtual_time import Acceptance, Cell, World, acceptance

TEXT_TOKENS = 200
"""The part of a long simulated text that each seed gets."""
LONG_ANSWER_TOKENS = 600
"""The length of an answer whose drafts begin badly. The drafter is then dropped, and there is time to find it again."""
REPLICA_PASS_MS, REPLICA_DRAFT_MS = 20.6, 6.8
"""The fastest target of the DSI paper's Table 1, and its drafter."""


@dataclass(frozen=True)
class Trial:
    """An answer of so many `tokens`, at an acceptance `rate`, over links with a one-way `delay` in ms."""

    delay: float
    rate: float
    seed: int
    tokens: int

    def text(self, session: int = 0) -> Acceptance:
        """Return the text of one of the trial's concurrent sessions."""
        number = self.seed + session
        return acceptance(self.rate, seed=1 + number // 10).beginning_at(number % 10 * TEXT_TOKENS)


class Setup(Protocol):
    def tpot(self, trial: Trial) -> float:
        """Return the milliseconds per token of a client in its default mode."""


@dataclass(frozen=True)
class Pipeline:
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

    def tpot(self, trial: Trial) -> float:
        if self.sessions > 1:
            crowd = Crowd([trial.text(session) for session in range(self.sessions)], trial.delay, self.machines)
            return geometric_mean(world.tpot() for world in crowd.answer(trial.tokens))
        state, machines, text = WarmState(Estimates(self.draft_share)), self.machines, self._text(trial)
        if self.earlier is not None:
            usual = {
                "stages": (machines.real,) * machines.stages,
                "stages_share_cores": machines.shared,
                "drafter_stage": 0 if machines.shared else None,
            }
            CpuWorld(Streaming(state=state), text, trial.delay, self.earlier, trial.seed, **usual).answer(trial.tokens)
        world = CpuWorld(Streaming(state=state), text, trial.delay, machines, trial.seed, **self.advertised)
        return world.answer(LONG_ANSWER_TOKENS if self.wrong_tokens else trial.tokens).tpot()

    def _text(self, trial: Trial) -> Acceptance:
        if self.wrong_tokens:
            return _with_wrong_drafts(acceptance(trial.rate, seed=1 + trial.seed), self.wrong_tokens)
        text = _with_wrong_drafts(trial.text(), TEXT_TOKENS if self.is_drafter_wrong else 0)
        if self.confidence is not None:
            return Acceptance(text.ranks, [self.confidence] * len(text.ranks), [self.confidence])
        return text


@dataclass(frozen=True)
class TwoGpus:
    """Two machines that split the model of a profile, with the host's overhead of the test bed."""

    profile: str
    drafter_at: int | None = 0
    is_hybrid: bool = False
    has_head: bool = False
    """Whether an MTP head drafts instead of a draft model."""
    sessions: int = 1

    def tpot(self, trial: Trial) -> float:
        gpus = Gpus(PROFILES[self.profile], delay=trial.delay, drafter_at=self.drafter_at, host=RACE_HOST, seed=trial.seed)
        rig = hybrid_rig(gpus, HYBRID_SEQUENCES, MAX_SNAPSHOTS) if self.is_hybrid else Rig(gpus)
        for session in range(self.sessions):
            if self.has_head:
                GpuHeadWorld(rig, trial.rate, None, WarmState(), seed=1 + trial.seed + session)
            else:
                GpuWorld(Streaming(), trial.text(session), rig)
        return rig.answer(trial.tokens)


class TwoCpus:
    """Two machines without GPUs. The drafter shares the cores of the first."""

    def tpot(self, trial: Trial) -> float:
        world = CpuRigWorld(Streaming(), trial.text(), replace(TWO_CPUS, delay=trial.delay))
        return world.rig.answer(trial.tokens)


class WorstAnswerOnOneCpu:
    """Recorded requests with wrong drafts, each after the easiest one. The slowest counts, since the loss limit bounds it."""

    def tpot(self, trial: Trial) -> float:
        *others, easiest = sorted(read_recording(SMOLLM2_REQUESTS), key=Trace.hit_rate)
        machine = Gpus(ONE_CORE, shares=(1.0,), delay=trial.delay)

        def after_the_easiest(trace: Trace) -> float:
            state, cache = WarmState(), DraftCache()
            ReplayWorld(Streaming(state=state), easiest, machine, cache).tpot_ms()
            return ReplayWorld(Streaming(state=state), trace, machine, cache).tpot_ms()

        return max(after_the_easiest(trace.with_wrong_drafts()) for trace in others)


@dataclass(frozen=True)
class Replicas:
    """A client that has asked for four lanes, each of which is one node."""

    is_drafter_wrong: bool = False

    def tpot(self, trial: Trial) -> float:
        cell = Cell(stages=1, delay=trial.delay, draft=REPLICA_DRAFT_MS, launch=REPLICA_PASS_MS, node=0.0)
        flat = CostCurve(tuple((rows, REPLICA_PASS_MS / 1000) for rows in (1, 64)))
        costs = PipelineCosts((flat,), network_seconds=2 * trial.delay / 1000)
        text = _with_wrong_drafts(trial.text(), TEXT_TOKENS if self.is_drafter_wrong else 0)
        return World(Streaming(), cell, text, lanes=4, costs=costs).run(trial.tokens).milliseconds


def _with_wrong_drafts(text: Acceptance, tokens: int) -> Acceptance:
    """Return `text` with no right candidate for its first `tokens` tokens."""
    return replace(text, ranks=[0] * tokens + list(text.ranks[tokens:]))


OWN, SHARED, GPU = Machines(), Machines(REAL_PAIR, draft=17, shared=True), Machines(GPU_LIKE, draft=2)
ONE_NODE = Machines(curve(5.25, 5.5, 6, 7, 13, stages=1), 2, stages=1)
ONE_HOST = replace(GPU, shared=True, hop=5)
SAID_SEPARATE = {"stages_share_cores": False, "drafter_stage": None}
SETUPS: dict[str, Setup] = {
    "dense": TwoGpus("dense"),
    "dense, drafter's own GPU": TwoGpus("dense", drafter_at=None),
    "dense, four sessions": TwoGpus("dense", sessions=4),
    "hybrid": TwoGpus("dense-12gb", is_hybrid=True),
    "hybrid, MTP head": TwoGpus("dense-12gb", is_hybrid=True, has_head=True),
    "MoE": TwoGpus("moe-cuda"),
    "MoE, experts in RAM": TwoGpus("host"),
    "two CPUs": TwoCpus(),
    "one CPU, worst short answer": WorstAnswerOnOneCpu(),
    "replicas": Replicas(),
    "replicas, wrong drafter": Replicas(is_drafter_wrong=True),
    "own CPUs": Pipeline(OWN),
    "shared CPU": Pipeline(SHARED),
    "GPU-like": Pipeline(GPU),
    "own CPUs, noise": Pipeline(replace(OWN, weather=ROUGH)),
    "shared CPU, noise": Pipeline(replace(SHARED, weather=ROUGH)),
    "rows said to be free": Pipeline(OWN, {"stages": (curve(40, 40, 40, 40, 40),) * STAGES}),
    "costs far too high": Pipeline(SHARED, {"stages": (curve(4e3, 4e4, 1e5, 2e5, 1e6),) * STAGES}),
    "cores said to be shared": Pipeline(OWN, {"stages_share_cores": True, "drafter_stage": 0}),
    "shared host, not said": Pipeline(ONE_HOST, SAID_SEPARATE),
    "shared host, not said, hybrid": Pipeline(ONE_HOST, {**SAID_SEPARATE, "prefers_chains": True}),
    "shared host, no costs said": Pipeline(ONE_HOST, {**SAID_SEPARATE, "stages": (None,) * STAGES}),
    "large drafter": Pipeline(replace(SHARED, draft=48), draft_share=0.5),
    "thin stages": Pipeline(Machines(curve(1.8, 2.8, 4.8, 9, 34), draft=1.5, shared=True, hop=0.8)),
    "one node, wrong drafter": Pipeline(ONE_NODE, is_drafter_wrong=True),
    "overconfident drafter": Pipeline(OWN, confidence=0.99),
    "confident, wrong drafter": Pipeline(SHARED, is_drafter_wrong=True, confidence=0.99),
    "own CPUs, four sessions": Pipeline(OWN, sessions=4),
    "one node, drafts turn good": Pipeline(ONE_NODE, wrong_tokens=100),
    "shared CPU, drafts turn good": Pipeline(Machines(MEMORY_BOUND, shared=True), wrong_tokens=100),
    "own CPUs, after a shared spell": Pipeline(OWN, earlier=replace(OWN, shared=True)),
    "shared CPU, after dear rows": Pipeline(Machines(MEMORY_BOUND, shared=True), earlier=SHARED),
    "shared CPU, noise, warm": Pipeline(replace(SHARED, weather=ROUGH), earlier=replace(SHARED, weather=ROUGH)),
}
