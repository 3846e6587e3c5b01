"""Replays recorded requests in virtual time: the real session, policy and lookups, on machines with given pass times.

The target's verdicts and the draft model's candidates were recorded only along the answer. After a wrong draft, the draft model
repeats the confidences of the answer's positions, with tokens that are wrong again.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from itertools import cycle

from dsd_core.speculation.drafting.contexts import Candidates, Contexts
from dsd_core.speculation.drafting.draft_cache import DraftCache, DraftCacheMerger, DraftCacheView
from dsd_core.speculation.drafting.guessers import Growth, WithNgrams
from dsd_core.speculation.events import Draft
from dsd_core.speculation.frames import Frame, Verdict
from dsd_core.speculation.ids import ROOT, LaneId, TokenId
from dsd_core.speculation.schedules.policy import Lookahead, Plain
from dsd_core.speculation.schedules.streaming import Streaming, WarmState
from dsd_core.speculation.session import Session
from testbed.emulation.cores import CoresInTurn
from testbed.emulation.gpu_profiles import Profile
from testbed.emulation.gpu_world import Gpus, GpuWorld, SimulatedDrafter
from testbed.emulation.recorded import Trace
from testbed.emulation.verdicts import rule_at
from testbed.emulation.virtual_time import Acceptance

UNKNOWN = TokenId(1 << 20)
"""A token that no vocabulary has."""
ONE_CORE = Profile(2048, {1: 142, 2: 232, 3: 302, 4: 220, 5: 320, 8: 457, 16: 560, 64: 1650}, {1: 22, 2: 28, 4: 42, 8: 55})
"""SmolLM2-1.7B in Q4_K_M and its drafter, on one core of a Xeon, with llama.cpp 1.0. Four rows cost less than two."""
TWO_CPUS = Gpus(ONE_CORE, shares=(0.42, 0.58))


class CpuRigWorld(GpuWorld):
    """A session on machines that compute on CPUs, where passes and draft steps take turns."""

    def __init__(self, policy: Lookahead, text: Acceptance, machines: Gpus) -> None:
        super().__init__(policy, text, machines)
        for stage in self.rig.stages:
            stage.gpu = CoresInTurn(self.rig)
        self.drafter = SimulatedDrafter(self.rig)
        self._advertised_costs = replace(self._advertised_costs, on_gpus=False)


class GpuReplayWorld(GpuWorld):
    """One recorded request on GPUs. The requests of one caller share a `cache`, and the state of their policies."""

    def __init__(self, policy: Lookahead, trace: Trace, machines: Gpus, cache: DraftCache, *, asks: bool = True) -> None:
        """Unless it `asks`, the session has no draft model."""
        super().__init__(policy, Acceptance([0] * len(trace.tokens), [], [0.0]), machines)
        self._trace, self._tokens, rule = trace, trace.tokens, rule_at(trace.temperature)
        self.session = Session(policy, replace(self.session.config, asks_drafter=asks), draft_cache=DraftCacheView(cache, rule))
        self._with_ngrams, self._merger = WithNgrams(self), DraftCacheMerger(cache, rule)
        self._elsewhere = cycle(trace.drafts)
        self._lengths = {ROOT: 0}
        """The length of the text up to each row that follows the recording, by its id on the stages."""

    def tpot_ms(self) -> float:
        """Answer the request, and return its TPOT."""
        run = self.run(len(self._trace.answer), self._trace.prompt)
        assert tuple(each.token for each in self.committed) == self._trace.answer, "only the target's choices commit"
        return run.milliseconds

    def guess(self, contexts: Contexts, count: int) -> tuple[Candidates, ...]:
        return tuple(self._recorded(len(contexts.trunk), tail)[:count] for tail in contexts.tails)

    def _recorded(self, start: int, tail: Sequence[TokenId]) -> Candidates:
        position = start + len(tail) - len(self._trace.prompt)
        if position < len(self._trace.drafts) and self._tokens[start : start + len(tail)] == tail:
            return self._trace.drafts[position]
        return tuple(replace(each, token=TokenId(UNKNOWN + rank)) for rank, each in enumerate(next(self._elsewhere)))

    def _draft(self, draft: Draft) -> None:
        contexts = self.session.tree.contexts(draft.parents, draft.group_size)
        request = Growth(self._with_ngrams, contexts, draft.steps, draft.candidates, draft.least)

        def answer(seconds: float) -> None:
            self._step(draft.answered(self._merger.added(contexts, request.proposals, draft.candidates), seconds))

        self.drafter.submit(request, answer)

    def _verdicts(self, lane: LaneId, frame: Frame) -> tuple[Verdict, ...]:
        verdicts, prompt = [], len(self._trace.prompt)
        for row in frame.nodes:
            length = self._lengths.get(row.parent)
            if length is not None and self._tokens[length] == row.token:
                self._lengths[row.id] = length + 1
            if row.wants_verdict:
                recorded = self._trace.verdicts[self._lengths[row.id] - prompt] if row.id in self._lengths else None
                verdicts.append(replace(recorded, node=row.id) if recorded else Verdict(row.id, UNKNOWN, margin=1.0))
        return tuple(verdicts)


class ReplayWorld(GpuReplayWorld, CpuRigWorld):
    """One recorded request on CPUs."""


def speedups(traces: Iterable[Trace], machines: Gpus, *, asks: bool = True) -> list[float]:
    """Return each request's speed over plain decoding. They are one caller's, and so each inherits the others' estimates."""
    state, cache, found = WarmState(), DraftCache(), []
    for trace in traces:
        plain = ReplayWorld(Plain(), trace, machines, DraftCache()).tpot_ms()
        world = ReplayWorld(Streaming(state=state), trace, machines, cache, asks=asks)
        found.append(plain / world.tpot_ms())
    return found
