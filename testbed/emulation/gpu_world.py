"""Machines with one GPU each in virtual time, as `benchmarks devices` emulates them. The drafter shares one with a stage.

Sessions, their policies, the forming of groups and the growth of drafts are the real ones.
"""

import heapq
import itertools
import math
import random
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from dsd_core.speculation.costs import CostCurve, PipelineCosts
from dsd_core.speculation.drafting.contexts import Candidates, Contexts
from dsd_core.speculation.drafting.guessers import Growth, still_growing
from dsd_core.speculation.events import Ask, Draft, Tick
from dsd_core.speculation.frames import UNSHARED, ComputeTime, Frame
from dsd_core.speculation.ids import LaneId
from dsd_core.speculation.schedules.policy import Lookahead
from dsd_node.stage.groups import Groups
from dsd_node.stage.pass_costs import PassCosts
from testbed.emulation.cores import Cores
from testbed.emulation.gpu_profiles import ATTENTION_CELLS, PassTimes, Profile
from testbed.emulation.virtual_time import RIGHT, Acceptance, Cell, World

BUSY_SLOWDOWN, SPELL_SECONDS = 3.0, 0.5
"""How other programs disturb the host: by how much, and for how long at a time."""


@dataclass(frozen=True)
class HostWork:
    """CPU times in ms. The defaults were measured on the test bed."""

    hop: float = 1.3
    around_pass: float = 0.7
    further_frame: float = 0.5
    """The interval at which the frames of one pass leave."""
    draft_request: float = 1.0
    draft_level: float = 0.7
    draft_branch: float = 0.2
    head_step: float = 0.7
    new_graph: float = 0.0
    """The time that a stage spends on building a graph for a pass that differs from the one before."""
    draft_graph: float = 0.0
    """The time that the draft model spends on building a new graph."""
    row: float = 0.0
    """The time that each further row adds to a stage's work around a pass: its coding, its mask and its logits."""
    unprobed_hop: float = 0.0
    """The part of `hop` that only a frame takes, so that the latency which a client knows beforehand lacks it."""
    jitter: float = 0.0
    """The share of each time that is random, with an exponential distribution."""
    busy_share: float = 0.0
    """The share of the time in which other programs make host work `BUSY_SLOWDOWN` times as slow. The means include that."""


FREE_HOST = HostWork(0.05, 0.0, 0.01, 0.0, 0.0, 0.0, 0.0)
"""A host that costs only the wire's time."""
SLOW_HOST = HostWork(hop=2.0, around_pass=2.0, draft_request=2.0, new_graph=3.0)
"""The test bed's cores with a model of 48 layers and an agent's grammar: 10 ms per round of two stages."""
RACE_HOST = HostWork(
    hop=2.7, around_pass=2.5, draft_request=2.5, draft_level=1.3, draft_branch=0.5, head_step=1.8, new_graph=2.0, row=0.5,
    draft_graph=1.3, unprobed_hop=2.2, jitter=0.4, busy_share=0.15,
)  # fmt: skip
"""Fitted to the agents' turns of BENCHMARKS.md: 13 ms per plain round of two stages, and 3 ms more for each draft of a head."""


@dataclass(frozen=True)
class Gpus:
    """A pipeline whose stages have these `shares` of a profile's model, `delay` ms apart."""

    profile: Profile
    shares: tuple[float, ...] = (0.5, 0.5)
    delay: float = 0.0
    drafter_at: int | None = 0
    """The index of the stage whose GPU the drafter uses; None for a GPU of its own."""
    host: HostWork = field(default_factory=HostWork)
    link_row: float = 0.0
    """The ms for which a row occupies a link between stages."""
    depth: int = 0
    """The tokens in each session's KV cache. Stages do not advertise what they cost."""
    has_kv_rows: bool = False
    """Whether the stages run llama.cpp 1.0, whose passes attend only to their own sessions' cells."""
    forms_groups: bool = True
    """False gives each session passes of its own, as the baseline for what groups gain."""
    seed: int = 0
    """The seed of the host's jitter."""
    is_first_local: bool = False
    """Whether the user sits at the first stage's machine, so that the hop to it has no `delay`."""

    def shortcut(self, number: int) -> float:
        """Return the ms by which the hop to a stage is shorter than the others."""
        return self.delay if self.is_first_local and number == 0 else 0.0

    def attention(self, rows: int) -> float:
        """Return the ms in which so many rows attend to one session's KV cache, in the whole model."""
        return 1000 * curve_of(self.profile.attention).seconds(rows) * self.depth / ATTENTION_CELLS if self.depth else 0.0

    def attention_of_pass(self, frames: Sequence[Frame], sessions: int) -> float:
        """Return the ms of attention of a pass with these frames, at a stage whose KV cache holds so many `sessions`."""
        rows = [len(frame.nodes) for frame in frames]
        if not self.has_kv_rows:
            return sessions * self.attention(sum(rows))
        are_chains = all(row.parent == above.id for frame in frames for above, row in itertools.pairwise(frame.nodes))
        return len(frames) * self.attention(rows[0] if are_chains and len(set(rows)) == 1 else sum(rows))


def curve_of(times: PassTimes, share: float = 1.0, overhead: float = 0.0) -> CostCurve:
    return CostCurve(tuple((rows, (share * ms + overhead) / 1000) for rows, ms in times.items()))


class Rig:
    """The clock, stages and drafter that sessions share. Passes that overlap on one GPU get equal shares of it."""

    def __init__(self, gpus: Gpus, new_stage: "Callable[[Rig, int], SimulatedStage] | None" = None) -> None:
        self.gpus, self.now = gpus, 0.0
        self._chance = random.Random(gpus.seed)
        self._is_busy: dict[int, bool] = {}
        """Whether the host is busy in each spell so far. It does not depend on what the sessions do."""
        self.sessions: list[GpuWorld] = []
        self.stages = [(new_stage or SimulatedStage)(self, number) for number in range(len(gpus.shares))]
        self.drafter = SimulatedDrafter(self)
        self._agenda: list[tuple[float, int, Callable[[], None]]] = []
        self._order = itertools.count()

    def jittered(self, host_time: float) -> float:
        """Draw the duration of host work whose mean is `host_time`."""
        host, spell = self.gpus.host, int(self.now / SPELL_SECONDS)
        if not (host.jitter or host.busy_share):
            return host_time
        if spell not in self._is_busy:
            self._is_busy[spell] = random.Random(f"{self.gpus.seed} {spell}").random() < host.busy_share
        slowdown = (BUSY_SLOWDOWN if self._is_busy[spell] else 1.0) / (1 + host.busy_share * (BUSY_SLOWDOWN - 1))
        return host_time * slowdown * (1 + host.jitter * (self._chance.expovariate(1.0) - 1))

    def call_in(self, seconds: float, happen: Callable[[], None]) -> None:
        self.call_at(self.now + seconds, happen)

    def call_at(self, time: float, happen: Callable[[], None]) -> None:
        heapq.heappush(self._agenda, (time, next(self._order), happen))

    def advance(self) -> None:
        """Let the next event happen."""
        deadline, index = min((each.session.deadline or math.inf, index) for index, each in enumerate(self.sessions))
        if not self._agenda or deadline < self._agenda[0][0]:
            self.now, happen = max(self.now, deadline), self.sessions[index].tick
        else:
            self.now, _, happen = heapq.heappop(self._agenda)
        for each in self.sessions:
            each.now = self.now
        happen()

    def answer(self, tokens: int, *, apart: float = 0.047) -> float:
        """Start the sessions so many seconds `apart`, and return their TPOT in ms until the first has `tokens` tokens."""
        for index, each in enumerate(self.sessions):
            self.call_in(index * apart, partial(each.ask, tokens))
        while all(len(each.committed) < tokens for each in self.sessions):
            self.advance()
        seconds = sum(each.committed_at[-1] - each.committed_at[0] for each in self.sessions)
        return 1000 * seconds / sum(len(each.committed) - 1 for each in self.sessions)


class _Model:
    """A share of a model on a GPU, which replays its graph from the third pass of equal rows."""

    def __init__(self, times: PassTimes, share: float, new_graph_share: float, build_ms: float = 0.0) -> None:
        self._build_ms = build_ms
        self.curve, self.new_graph_ms = curve_of(times, share), new_graph_share * share * times[1]
        self.passes = self.replays = self.rows = 0
        self._latest: deque[object] = deque(maxlen=2)

    def next_pass_ms(self, rows: int, shape: object = None) -> float:
        """`shape` is whatever else the graph depends on."""
        is_replayed = list(self._latest) == [(rows, shape)] * 2
        build_ms = 0.0 if self._latest and self._latest[-1] == (rows, shape) else self._build_ms
        self._latest.append((rows, shape))
        self.passes, self.replays, self.rows = self.passes + 1, self.replays + is_replayed, self.rows + rows
        return 1000 * self.curve.seconds(rows) + (0.0 if is_replayed else self.new_graph_ms) + build_ms


class SimulatedStage:
    """A stage's scheduler, GPU and uplink."""

    def __init__(self, rig: Rig, number: int) -> None:
        gpus, self._share = rig.gpus, rig.gpus.shares[number]
        self._rig, self._number = rig, number
        self.gpu = Cores(1, rig)
        self.model = _Model(gpus.profile.target, self._share, gpus.profile.rebuild_share, gpus.host.new_graph)
        self.advertised = curve_of(gpus.profile.target, self._share, gpus.host.around_pass + self.model.new_graph_ms)
        self.batches: list[list[int]] = []
        """The rows of each session in each pass."""
        self.delay = self._link_free_at = 0.0
        """The seconds by which drafts have lengthened its passes."""
        self._groups, self._costs = Groups(is_first=number == 0), PassCosts()
        self._waiting: dict[GpuWorld, tuple[Frame, ComputeTime]] = {}
        self._is_busy = False

    def submit(self, session: "GpuWorld", frame: Frame, time: ComputeTime) -> None:
        self._waiting[session] = frame, time
        self._groups.on_frame(session, self._rig.now, frame, time.sharing.sessions)
        self._schedule()

    def _schedule(self) -> None:
        rig, typical = self._rig, self._costs.typical_seconds
        if self._is_busy or not self._waiting:
            return
        if (ready_at := self._groups.ready_at(list(self._waiting), typical)) > rig.now:
            return rig.call_at(ready_at, self._schedule)
        taken = self._groups.take(list(self._waiting), rig.now, typical)
        batch = [(each, *self._waiting.pop(each)) for each in list(self._waiting) if each in taken]
        batch = [(each, each.place(self._number, frame), time) for each, frame, time in batch]
        self._is_busy, rows = True, sum(len(frame.nodes) for _, frame, _ in batch)
        if not rows:
            return self._deliver(batch, rig.now, 0.0)
        frames = [frame for _, frame, _ in batch if frame.nodes]
        self.batches.append([len(frame.nodes) for frame in frames])
        host = rig.jittered(rig.gpus.host.around_pass + rig.gpus.host.row * (rows - 1))
        ms = self._layers_ms([(each, frame) for each, frame, _ in batch]) + host
        ms += self._share * rig.gpus.attention_of_pass(frames, len(rig.sessions))
        self.gpu.run(max(0.0, ms - host), partial(rig.call_in, host / 1000, partial(self._deliver, batch, rig.now, ms / 1000)))

    def _layers_ms(self, batch: Sequence[tuple["GpuWorld", Frame]]) -> float:
        """Return the layers' time for a batch.

        Each leaf of a frame is a sequence of llama.cpp, whose graph depends on their number.
        """
        leaves = sum(len({row.id for row in frame.nodes} - {row.parent for row in frame.nodes}) for _, frame in batch)
        return self.model.next_pass_ms(sum(len(frame.nodes) for _, frame in batch), leaves)

    def advertise(self, costs: PipelineCosts) -> PipelineCosts:
        """Add what this stage says of itself besides its curve."""
        return costs

    def _deliver(self, batch: Sequence[tuple["GpuWorld", Frame, ComputeTime]], began: float, undisturbed: float) -> None:
        rig, seconds = self._rig, self._rig.now - began
        alive = [(each, frame, time) for each, frame, time in batch if frame.nodes]
        rows = sum(len(frame.nodes) for _, frame, _ in alive)
        if alive:
            self._costs.add_pass(rows, seconds)
            self.delay += max(0.0, seconds - undisturbed)
        for each, _, _ in batch:
            self._groups.on_result(each, rig.now, rig.gpus.depth if rig.gpus.has_kv_rows else 0)
        head_seconds = sum(each.run_head(frame) for each, frame, _ in alive) if self is rig.stages[-1] else 0.0
        for index, (each, frame, time) in enumerate(alive):
            sharing = self._groups.sharing(each, len(alive), rows - len(frame.nodes))
            spent = time.plus(seconds, len(alive) - 1 + len(self._waiting), sharing if rig.gpus.forms_groups else UNSHARED)
            transfer = 0.0 if self is rig.stages[-1] else len(frame.nodes) * rig.gpus.link_row / 1000
            self._link_free_at = max(self._link_free_at, rig.now + index * rig.gpus.host.further_frame / 1000) + transfer
            rig.call_at(self._link_free_at, partial(each.leave, self._number, frame, spent, head_seconds))
        sessions = [each for each, _, _ in batch]
        if self is rig.stages[-1]:  # Its verdicts come first, since they may refute the next frame.
            rig.call_in(head_seconds, partial(self._take_next, sessions))
        else:
            self._take_next(sessions)

    def _take_next(self, sessions: Sequence["GpuWorld"]) -> None:
        self._is_busy = False
        self._schedule()
        for each in sessions:
            each.submit_next(self._number)


class SimulatedDrafter:
    """One client's draft model, which drafts for all waiting sessions at once."""

    def __init__(self, rig: Rig, gpus: Gpus | None = None) -> None:
        """`gpus` gives its steps and its place, if they are not the rig's."""
        gpus = gpus or rig.gpus
        self._rig, at = rig, gpus.drafter_at
        self._gpu = Cores(1, rig) if at is None else rig.stages[at].gpu
        self.model = _Model(gpus.profile.drafter, 1.0, gpus.profile.rebuild_share, gpus.host.draft_graph)
        self.sessions = 0
        self.unread = 0
        """The tokens that it prefills before its next drafts."""
        self.is_hybrid = False
        """A hybrid copies its state at each step, to take the draft back later, and so never keeps its graph."""
        self._waiting: dict[Growth, Callable[[float], None]] = {}
        self._is_busy = False

    def submit(self, request: Growth, answer: Callable[[float], None]) -> None:
        """Queue a request. `answer` gets the seconds of its levels, without the waits for a turn on the cores."""
        self._waiting[request] = answer
        if len(self._waiting) < min(request.contexts.group_size, self.sessions):
            self._rig.call_in(self.model.curve.seconds(1), lambda: self._dispatch() if request in self._waiting else None)
        else:
            self._dispatch()

    def _dispatch(self) -> None:
        if self._is_busy or not self._waiting:
            return
        batch, self._waiting, self._is_busy = self._waiting, {}, True
        rig, host, spent = self._rig, self._rig.gpus.host, dict.fromkeys(batch, 0.0)

        def level(growing: Sequence[Growth]) -> None:
            if not growing:
                return rig.call_in(host.draft_request / 2000, answer)
            rows = sum(len(request.contexts.tails) for request in growing)
            for request in growing:
                request.add_level()
            seconds = rig.jittered(host.draft_level + host.draft_branch * rows) / 1000
            end = partial(end_level, growing, self._gpu.next_turn())
            shape = object() if self.is_hybrid else None
            self._gpu.run(self.model.next_pass_ms(rows, shape), partial(rig.call_in, seconds, end))

        def end_level(growing: Sequence[Growth], began: float) -> None:
            for request in growing:
                spent[request] += rig.now - began
            level(still_growing(growing))

        def answer() -> None:
            for request, each in batch.items():
                each(spent[request])
            self._is_busy = False
            self._dispatch()

        begin = partial(rig.call_in, rig.jittered(host.draft_request) / 2000, partial(level, list(batch)))
        unread, self.unread = self.unread, 0
        if unread:
            self._gpu.run(1000 * self.model.curve.seconds(unread), begin)
        else:
            begin()


class GpuWorld(World):
    """A session on `gpus`, or beside the others of a rig. A client that `is_separate` has a drafter of its own."""

    def __init__(self, policy: Lookahead, text: Acceptance, on: Gpus | Rig, *, is_separate: bool = False) -> None:
        rig = self.rig = on if isinstance(on, Rig) else Rig(on)
        stages, delay = len(rig.stages), rig.gpus.delay + rig.gpus.host.hop
        costs = PipelineCosts(
            tuple(stage.advertised for stage in rig.stages),
            ((stages + 1) * (delay - rig.gpus.host.unprobed_hop) - rig.gpus.shortcut(0)) / 1000,
            link_row_seconds=(rig.gpus.link_row / 1000,) * (stages - 1) if rig.gpus.link_row else (),
            drafter_stage=rig.gpus.drafter_at,
            on_gpus=True,
        )
        super().__init__(policy, Cell(stages, delay, 0, 0, 0), text, costs=rig.stages[0].advertise(costs))
        self.freed: list[list[int]] = [[] for _ in rig.stages]
        """The computed tokens that each stage has dropped, for a stage that wants to know."""
        self.drafter = SimulatedDrafter(rig) if is_separate else rig.drafter
        self.drafter.sessions += 1
        rig.sessions.append(self)

    def ask(self, tokens: int) -> None:
        self._step(Ask((RIGHT,), tokens))

    def tick(self) -> None:
        self._step(Tick())

    def guess(self, contexts: Contexts, count: int) -> tuple[Candidates, ...]:
        """Act as the session's draft model."""
        ends = ((len(contexts.trunk) + len(tail) - 1, all(token == RIGHT for token in tail)) for tail in contexts.tails)
        return tuple(tuple(self._candidates(position, is_right, count)) for position, is_right in ends)

    def close(self) -> None:
        """Do nothing: the simulated draft model holds no memory."""

    def submit_next(self, number: int) -> None:
        """Give a stage the session's next frame, if one has arrived."""
        stage = self._lanes[LaneId(0)][number]
        stage.busy = bool(stage.queue)
        if stage.queue:
            self.rig.stages[number].submit(self, *stage.queue.popleft())

    def place(self, number: int, frame: Frame) -> Frame:
        """Return what is still alive of a frame whose pass begins."""
        placement = self._lanes[LaneId(0)][number].tree.place(frame)
        self._computed += len(placement.rows)
        self.freed[number] += placement.freed
        return replace(frame, nodes=tuple(frame.nodes[row] for row in placement.rows), keep=placement.keep)

    def run_head(self, frame: Frame) -> float:
        """Let the last stage's head draft after a computed frame, if there is one, and return the seconds that it takes."""
        return 0.0

    def leave(self, number: int, frame: Frame, time: ComputeTime, head_seconds: float) -> None:
        """Pass a computed frame on. The head works for another `head_seconds` on the sessions of its pass."""
        self._leave(LaneId(0), number, frame, time)

    def _delay(self) -> float:
        return self.rig.gpus.delay + self.rig.jittered(self.rig.gpus.host.hop)

    def _shortcut(self, number: int) -> float:
        return self.rig.gpus.shortcut(number)

    def _advance(self) -> None:
        self.rig.advance()

    def _at(self, time: float, happen: Callable[[], None]) -> None:
        self.rig.call_at(time, happen)

    def _compute(self, lane: LaneId, number: int) -> None:
        self.submit_next(number)

    def _draft(self, draft: Draft) -> None:
        contexts = self.session.tree.contexts(draft.parents, draft.group_size)
        request = Growth(self, contexts, draft.steps, draft.candidates, draft.least)
        self.drafter.submit(request, lambda seconds: self._step(draft.answered(request.proposals, seconds)))
