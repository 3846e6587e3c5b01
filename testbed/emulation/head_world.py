"""A swarm in virtual time whose last stage has a draft head."""

import random
from collections import Counter, deque
from dataclasses import dataclass, replace
from functools import partial

from dsd_core.speculation.costs import CostCurve, PipelineCosts
from dsd_core.speculation.drafting.contexts import CANDIDATES
from dsd_core.speculation.events import HeadDrafted, LaneEvent, VerdictsArrived
from dsd_core.speculation.frames import ComputeTime, Frame, HeadDrafts, Verdict
from dsd_core.speculation.ids import ROOT, LaneId, TokenId
from dsd_core.speculation.schedules.streaming import Streaming, WarmState
from dsd_core.speculation.schedules.with_head import WithHead
from dsd_core.speculation.session import Session
from testbed.emulation.gpu_world import GpuWorld, Rig
from testbed.emulation.virtual_time import MISSES, RIGHT, Acceptance, Cell, World, acceptance

FADE = 0.95
"""The hit rate of each further step of a head, relative to the step before."""


@dataclass(frozen=True)
class Head:
    """A head whose first step has the hit rate `right`, and whose steps take `step` ms.

    Before the position `wrong_until` it is as confident as ever, and always wrong.
    """

    right: float = 0.75
    step: float = 1.0
    wrong_until: float = 0
    drafts_blocks: bool = False
    """Whether all steps together take `step` ms."""
    fade: float = FADE

    def candidates(self, text: Acceptance, position: int, step: int) -> tuple[tuple[TokenId, float], ...]:
        """Return the (token, confidence) pairs of a step after so many tokens of `text`."""
        place, fade = (position + step) % len(text.ranks), self.fade**step
        is_lucky = position >= self.wrong_until and random.Random(place).random() < fade
        belief, hit = text.beliefs[place], text.ranks[place] if is_lucky else 0
        shares = enumerate((belief, *((1 - belief) * share for share in MISSES)), 1)
        return tuple((RIGHT if rank == hit else TokenId(rank), share * fade) for rank, share in shares)


def responses(frame: Frame, arrived: VerdictsArrived) -> list[tuple[float, LaneEvent]]:
    """Return a last stage's messages for a frame, each with the ms after the pass at which it leaves."""
    if arrived.drafts is None:
        return [(0.0, arrived)]
    head_ms = 1000 * arrived.drafts.seconds
    if frame.defers_drafts:
        return [(0.0, replace(arrived, drafts=None)), (head_ms, HeadDrafted(arrived.lane, arrived.drafts))]
    return [(head_ms, arrived)]


class HeadWorld(World):
    """A client in its default mode, with a head, a drafter whose acceptance rate is `drafter`, both or neither."""

    def __init__(
        self,
        cell: Cell,
        head: Head | None,
        drafter: float | None,
        *,
        seed: int = 1,
        chains: bool = False,
        state: WarmState | None = None,
    ) -> None:
        state = state or WarmState()
        policy = WithHead(Streaming(state=state), state)
        curve = CostCurve(tuple((rows, (cell.launch + cell.node * rows) / 1000) for rows in (1, 16)))
        network = (cell.stages + 1) * cell.delay / 1000
        costs = PipelineCosts((curve,) * cell.stages, network, prefers_chains=chains, has_head=head is not None)
        costs = replace(costs, head_drafts_blocks=head is not None and head.drafts_blocks)
        super().__init__(policy, cell, acceptance(drafter or 0.5, seed=seed), costs=costs)
        self.session = Session(policy, replace(self.session.config, asks_drafter=drafter is not None))
        self.frames: list[Frame] = []
        """The frames that the client has sent."""
        self._head = head or Head()
        self._of_head = acceptance(self._head.right, seed=seed + 100)
        self._confirmed = Counter[LaneId]()

    def _transmit(self, lane: LaneId, number: int, frame: Frame, time: ComputeTime) -> None:
        if number == 0:
            self.frames.append(frame)
        super()._transmit(lane, number, frame, time)

    def _pass_on(self, lane: LaneId, number: int, frame: Frame, time: ComputeTime) -> None:
        if number + 1 < self._cell.stages:
            return super()._pass_on(lane, number, frame, time)
        verdicts = self._verdicts(lane, frame)
        confirmed = [row.id for row in frame.nodes if self._right[lane, row.id]]
        self._confirmed[lane] += len(confirmed)
        depth = (frame.head_depth or 0) if confirmed else 0
        steps = tuple(self._head.candidates(self._of_head, self._confirmed[lane], step) for step in range(depth))
        spent = self._head.step * (min(1, depth) if self._head.drafts_blocks else depth)
        drafts = HeadDrafts(confirmed[-1], steps, spent / 1000) if steps else None
        for milliseconds, event in responses(frame, VerdictsArrived(lane, verdicts, time, drafts)):
            self._later(milliseconds + self._delay(), partial(self._step, event))
        self._later(spent, partial(self._compute, lane, number))


class GpuHeadWorld(GpuWorld):
    """A default client on a rig. `head` and `drafter` are the hit rates of those sources, or None for one that is absent.

    The answer begins at the position `start` of the text that `seed` draws.
    """

    def __init__(
        self,
        rig: Rig,
        head: float | None,
        drafter: float | None,
        state: WarmState,
        *,
        seed: int = 1,
        start: int = 0,
        candidates: int = CANDIDATES,
    ) -> None:
        policy = WithHead(Streaming(candidates, state=state), state, candidates)
        super().__init__(policy, acceptance(drafter or 0.5, seed=seed).beginning_at(start), rig)
        costs = self._advertised_costs
        self._advertised_costs = replace(costs, has_head=head is not None, tapped_link_row_seconds=costs.link_row_seconds)
        self.session = Session(policy, replace(self.session.config, asks_drafter=drafter is not None))
        self._head = Head(head or 0.5, rig.gpus.profile.head_step_ms + rig.gpus.host.head_step, fade=1.0)
        self._of_head = acceptance(self._head.right, seed=seed).beginning_at(start)
        self._confirmed = 0
        self._results: deque[tuple[tuple[Verdict, ...], HeadDrafts]] = deque()

    def run_head(self, frame: Frame) -> float:
        verdicts = self._verdicts(LaneId(0), frame)
        confirmed = [row.id for row in frame.nodes if self._right[LaneId(0), row.id]]
        self._confirmed += len(confirmed)
        depth = (frame.head_depth or 0) if confirmed else 0
        steps = tuple(self._head.candidates(self._of_head, self._confirmed, step) for step in range(depth))
        self._results.append((verdicts, HeadDrafts(confirmed[-1] if steps else ROOT, steps, 0.0)))
        host_ms = depth * self.rig.gpus.host.head_step
        return (depth * self._head.step + self.rig.jittered(host_ms) - host_ms) / 1000

    def leave(self, number: int, frame: Frame, time: ComputeTime, head_seconds: float) -> None:
        if number + 1 < len(self.rig.stages):
            return super().leave(number, frame, time, head_seconds)
        verdicts, drafts = self._results.popleft()
        arrived = VerdictsArrived(LaneId(0), verdicts, time, replace(drafts, seconds=head_seconds))
        for milliseconds, event in responses(frame, arrived):
            self._later(milliseconds + self._delay(), partial(self._step, event))
