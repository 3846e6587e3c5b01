"""An agent's turns in virtual time, as `benchmarks devices agent_turns` runs them in real time. Its client starts cold."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import fmean

from dsd_core.speculation.drafting.contexts import CANDIDATES
from dsd_core.speculation.schedules.streaming import WarmState
from dsd_engine.weights.gguf.recurrent import MAX_SNAPSHOTS
from testbed.emulation.gpu_world import Gpus, Rig
from testbed.emulation.head_world import GpuHeadWorld
from testbed.emulation.hybrid_world import hybrid_rig

HITS = 0.75
"""How often the first candidate of the test bed's draft model, or of its head, is right."""
TURNS, ANSWER_TOKENS = 8, 128
MAX_TURNS = 14
"""The turns that a simulated text has tokens for."""
FIRST_PROMPT_TOKENS, RESULT_TOKENS = 1400, 140
"""The first prompt, and what each turn adds to it. Only the draft model's prefill takes time, since it may delay an answer."""
HYBRID_SEQUENCES = 7


@dataclass(frozen=True)
class Turns:
    """The rig of each turn, and its TPOT in ms. The counts are those of the first stage."""

    rigs: Sequence[Rig]
    tpots: Sequence[float]

    @property
    def tpot(self) -> float:
        return fmean(self.tpots)

    @property
    def rows_per_pass(self) -> float:
        return sum(rig.stages[0].model.rows for rig in self.rigs) / self._passes

    @property
    def passes_per_token(self) -> float:
        return self._passes / self._tokens

    @property
    def replayed_share(self) -> float:
        return sum(rig.stages[0].model.replays for rig in self.rigs) / self._passes

    @property
    def drafter_rows_per_token(self) -> float:
        return sum(rig.drafter.model.rows for rig in self.rigs) / self._tokens

    @property
    def _passes(self) -> int:
        return sum(rig.stages[0].model.passes for rig in self.rigs)

    @property
    def _tokens(self) -> int:
        return ANSWER_TOKENS * len(self.rigs)


def take_turns(
    gpus: Gpus,
    *,
    is_hybrid: bool,
    head: float | None = HITS,
    model: float | None = HITS,
    seed: int = 1,
    turns: int = TURNS,
    candidates: int = CANDIDATES,
) -> Turns:
    """Answer up to `MAX_TURNS` turns. `head` and `model` are the hit rates of those sources, or None for an absent one."""
    state, unread = WarmState(), FIRST_PROMPT_TOKENS
    rigs, tpots = list[Rig](), list[float]()
    for turn in range(turns):
        seeded = replace(gpus, seed=100 * seed + turn)
        rig = hybrid_rig(seeded, HYBRID_SEQUENCES, MAX_SNAPSHOTS) if is_hybrid else Rig(seeded)
        rig.drafter.unread = unread
        GpuHeadWorld(rig, head, model, state, seed=seed, start=turn * ANSWER_TOKENS, candidates=candidates)
        tpots.append(rig.answer(ANSWER_TOKENS))
        rigs.append(rig)
        unread = rig.drafter.unread + RESULT_TOKENS
    return Turns(rigs, tpots)
