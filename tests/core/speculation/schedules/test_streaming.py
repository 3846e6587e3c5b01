"""The streaming policy's moves, and its speed in virtual time."""

from dataclasses import replace

import pytest

from dsd_core.speculation.costs import PipelineCosts
from dsd_core.speculation.events import Ask, Branch, Draft, Drafted, DraftedToken, Emit, LaneOpened, Send, Tick, VerdictsArrived
from dsd_core.speculation.frames import ComputeTime, Frame, Verdict
from dsd_core.speculation.ids import LaneId
from dsd_core.speculation.schedules.blocking import FIRST_DRAFTS
from dsd_core.speculation.schedules.estimates import Estimates
from dsd_core.speculation.schedules.guard import SlowdownGuard
from dsd_core.speculation.schedules.plan import PipelinePlan
from dsd_core.speculation.schedules.policy import Lookahead, Move, Propose, Verify, View
from dsd_core.speculation.schedules.streaming import Streaming, WarmState
from dsd_core.speculation.session import Session, SessionConfig
from testbed.emulation.virtual_time import CALM, Acceptance, Cell, Run, Weather, World, acceptance, best_blocking, plain

WIDE = Cell(4, 10, 2, 5, 0.25)
DEEP = Cell(4, 10, 2, 5, 2.5)
ALONE = Cell(1, 0, 2, 20, 1)
TIME = ComputeTime(0.020, 0.005)


def run(cell: Cell, p: float, *, candidates: int = 4, tokens: int = 300, weather: Weather = CALM, **options: int) -> Run:
    return World(Streaming(candidates), cell, acceptance(p), weather=weather, **options).run(tokens)


# -- moves -------------------------------------------------------------------------------------------------------------


def begun(candidates: int = 4, remaining: int = 20, state: WarmState | None = None) -> tuple[Session, list[object]]:
    """A session that was asked for something and got its prompt's verdict."""
    session = Session(Streaming(candidates, state=state), SessionConfig(200, draft_slack=100))
    session.step(Ask((5, 6, 7), remaining), 0.0)
    session.step(LaneOpened(0), 0.0)
    return session, list(session.step(VerdictsArrived(0, (Verdict(3, 9, 1.0),), TIME), 0.1))


def drafted(request: int, parent: int, *confidences: float) -> Drafted:
    """Candidates 1, 2, 3 ... after a node."""
    branches = (Branch(parent, (DraftedToken(1 + rank, sure),), rank) for rank, sure in enumerate(confidences))
    return Drafted(request, tuple(branches))


def frames(actions: list[object]) -> list[Frame]:
    return [action.frame for action in actions if isinstance(action, Send)]


def test_target_and_drafter_prefill_concurrently() -> None:
    session = Session(Streaming(4), SessionConfig(200, draft_slack=100))
    session.step(Ask((5, 6, 7), 20), 0.0)
    actions = session.step(LaneOpened(0), 0.0)
    assert [type(action) for action in actions[-2:]] == [Send, Draft]
    assert actions[-1] == Draft(1, parents=(3,), steps=1, candidates=4)


def test_the_tip_is_sent_at_once_while_a_draft_is_pending() -> None:
    _, actions = begun()
    [frame] = frames(actions)
    assert [node.token for node in frame.nodes] == [9]


def test_drafting_goes_on_while_verdicts_are_awaited() -> None:
    """Drafts extend earlier drafts, not only verified tokens: line 6 of the paper's Algorithm 1."""
    session, _ = begun()
    [next_draft] = [action for action in session.step(drafted(1, 3, 0.9), 0.11) if isinstance(action, Draft)]
    assert next_draft.parents == (4,), "the tip"
    actions = session.step(drafted(2, 4, 0.9, 0.05), 0.12)
    assert [action.parents for action in actions if isinstance(action, Draft)] == [(5,)], "the likelier of its children"


def answered(*frame_seconds: float) -> WarmState:
    """Return the state after frames of one row, over links of 80 ms and four equal stages."""
    learnt = WarmState(Estimates())
    learnt.estimates.assume(PipelineCosts())
    for seconds in frame_seconds:
        learnt.estimates.on_answered(1, 0.08 + seconds, ComputeTime(seconds, seconds / 4), is_usual=True)
    return learnt


def test_frames_are_paced_and_the_session_is_woken_in_time() -> None:
    session, _ = begun(state=answered(0.020))
    session.step(drafted(1, 3, 0.5), 0.1001)
    actions = session.step(drafted(2, 4, 0.9, 0.05), 0.1002)
    assert not frames(actions), "the slowest stage is at work on the tip for 5 ms"
    assert session.deadline == pytest.approx(0.105, abs=0.001)


def test_a_frame_waits_only_for_the_stage() -> None:
    session, _ = begun(state=answered(*[0.020] * 8, *[0.030] * 24))
    session.step(drafted(1, 3, 0.5), 0.1001)
    session.step(drafted(2, 4, 0.9), 0.1002)
    assert session.deadline < 0.115


def test_nothing_is_drafted_beyond_the_token_limit() -> None:
    """With two tokens left after the tip's verdict, one draft is verified and nothing is drafted after it."""
    session, _ = begun(remaining=3)
    session.step(drafted(1, 3, 0.9), 0.11)
    actions = session.step(drafted(2, 4, 0.9), 0.2)
    assert [len(frame.nodes) for frame in frames(actions)] == [1]
    assert not [action for action in actions if isinstance(action, Draft)]


def test_one_candidate_gives_a_tree_without_branches() -> None:
    session = run(WIDE, 0.7, candidates=1, tokens=100).session
    assert session.counts.wasted > 10
    assert all(len(session.tree[node.parent].children) == 1 for node in session.tree.drafts())


@pytest.mark.faults("core")
def test_reported_costs_match_the_simulated_ones() -> None:
    report = run(DEEP, 0.5).session.report()
    assert report["stage_seconds"] == pytest.approx(0.0075, rel=0.05)
    assert report["node_seconds"] == pytest.approx(0.0025, rel=0.15)
    assert report["round_trip_seconds"] == pytest.approx(0.080, rel=0.05)
    assert report["draft_seconds"] == pytest.approx(0.002, rel=0.05)
    assert 0.4 < report["acceptance"] < 0.6


def test_a_chunked_prompt_is_timed_by_its_last_chunk() -> None:
    """Ten tokens in frames of four: the verdict's time is that of two rows."""
    learnt = WarmState()
    session = Session(Streaming(4, state=learnt), SessionConfig(200, draft_slack=100, chunk=4))
    session.step(Ask(tuple(range(10)), 20), 0.0)
    session.step(LaneOpened(0), 0.0)
    session.step(VerdictsArrived(0, (Verdict(10, 9, 1.0),), ComputeTime(0.020, 0.0055)), 0.1)
    other = WarmState()
    other.estimates.on_answered(2, 0.1, ComputeTime(0.020, 0.0055), is_usual=False)
    assert learnt.estimates.measurements() == other.estimates.measurements()


@pytest.mark.parametrize(("capacity", "lookahead"), [(7, None), (100, 3)])
def test_the_fallback_sends_pending_drafts_within_its_limits(capacity: int, lookahead: int | None) -> None:
    """The fallback starts while four candidates are being drafted, and the reservation or the frame limit allows only two."""
    learnt = answered(0.020)
    learnt.estimates.on_answered(4, 0.1, TIME, is_usual=True)
    session = Session(Streaming(4, lookahead, learnt), SessionConfig(capacity, draft_slack=capacity - 7))
    session.step(Ask((5, 6, 7), 4), 0.0)
    session.step(LaneOpened(0), 0.0)
    session.step(VerdictsArrived(0, (Verdict(3, 9, 1.0),), TIME), 0.1)
    session.step(drafted(1, 3, 0.5), 0.1001)
    [draft] = [action for action in session.step(drafted(2, 4, 0.9, 0.05), 0.1002) if isinstance(action, Draft)]
    assert 5 in draft.parents
    learnt.guard.engaged = True
    assert not frames(session.step(VerdictsArrived(0, (Verdict(4, 1, 1.0),), TIME), 0.15))
    [frame] = frames(session.step(drafted(3, 5, 0.25, 0.25, 0.25, 0.25), 0.16))
    assert len(frame.nodes) == 1 + 2


def test_a_session_with_an_engaged_guard_starts_with_a_short_blocking_draft() -> None:
    session = Session(Streaming(state=WarmState(guard=SlowdownGuard(engaged=True))), SessionConfig(200, draft_slack=100))
    session.step(Ask((5, 6, 7), 20), 0.0)
    [draft] = [action for action in session.step(LaneOpened(0), 0.0) if isinstance(action, Draft)]
    assert (draft.candidates, draft.steps) == (1, FIRST_DRAFTS)


def test_the_blocking_fallback_does_not_wait_for_a_stalled_drafter() -> None:
    learnt = WarmState(guard=SlowdownGuard(engaged=True))
    learnt.estimates.on_drafted(1, 0.002)
    learnt.estimates.on_answered(1, 0.1, TIME, is_usual=False)
    session = Session(Streaming(state=learnt), SessionConfig(200, draft_slack=100))
    session.step(Ask((5, 6, 7), 20), 0.0)
    [draft] = [action for action in session.step(LaneOpened(0), 0.0) if isinstance(action, Draft)]
    assert draft.candidates == 1
    actions = session.step(VerdictsArrived(0, (Verdict(3, 9, 1.0),), TIME), 0.1)
    assert [len(frame.nodes) for frame in frames(actions)] == [1], "a prompt has been computed and the drafter is silent"
    session.step(drafted(1, 3, 0.9), 0.11)
    actions = session.step(VerdictsArrived(0, (Verdict(4, 8, 1.0),), TIME), 0.2)
    assert [type(action) for action in actions if not isinstance(action, Emit)] == [Draft]
    assert session.deadline < 0.4, "about a round"
    assert frames(session.step(Tick(), session.deadline))


@pytest.mark.parametrize("guard", [SlowdownGuard(), SlowdownGuard(engaged=True)], ids=["streaming", "one frame at a time"])
def test_lookahead_limits_the_frame_size(guard: SlowdownGuard) -> None:
    sizes: list[int] = []

    class Counting(World):
        def _arrive(self, lane: LaneId, number: int, frame: Frame, time: ComputeTime) -> None:
            sizes.append(len(frame.nodes))
            super()._arrive(lane, number, frame, time)

    cell, sure = Cell(1, 10, 0.2, 10, 0.2), Acceptance([0] * 400, [0.99] * 400, [0.99] * 400)
    Counting(Streaming(lookahead=3, state=WarmState(guard=guard)), cell, sure).run(96)
    assert max(sizes[1:]) == 3, "after the prompt"


# -- speed -------------------------------------------------------------------------------------------------------------


@pytest.mark.faults("core")
@pytest.mark.parametrize(
    ("cell", "p", "linear", "tree"),
    [(WIDE, 0.7, 23.7, 16.9), (DEEP, 0.5, 45.0, 36.4), (Cell(1, 10, 2, 5, 2.5), 0.7, 12.6, 12.2)],
    ids=["four stages, memory bound", "four stages, compute bound", "one stage"],
)
def test_streaming_is_as_fast_as_the_reference_simulation(cell: Cell, p: float, linear: float, tree: float) -> None:
    """The limits are the TPOT, in milliseconds, of an independent simulation whose controller was given the true costs."""
    assert run(cell, p, candidates=1, tokens=800).milliseconds <= 1.1 * linear
    assert run(cell, p, tokens=800).milliseconds <= 1.1 * tree


@pytest.mark.faults("core")
@pytest.mark.parametrize("p", [0.0001, 0.3, 0.6, 0.9])
@pytest.mark.parametrize("cell", [DEEP, ALONE, Cell(4, 0.2, 2, 5, 2.5), Cell(1, 0, 10, 5, 0.25), Cell(8, 10, 10, 5, 2.5)])
def test_streaming_is_never_slower_than_plain_or_the_best_blocking(cell: Cell, p: float) -> None:
    best, _ = best_blocking(cell, first(acceptance(p), 300))
    assert run(cell, p).milliseconds <= 1.03 * min(plain(cell), best)


def first(whole: Acceptance, tokens: int) -> Acceptance:
    """Return the acceptance that a run of so many tokens meets."""
    return Acceptance(whole.ranks[: tokens + 1], whole.beliefs[: tokens + 1], whole.beliefs_off_the_path)


@pytest.mark.faults("core")
def test_a_confident_wrong_drafter_costs_no_speed() -> None:
    liar = Acceptance([0] * 400, [0.99] * 400, [0.99] * 400)
    slowed = World(Streaming(4), DEEP, liar).run(300)
    assert slowed.milliseconds <= 1.03 * plain(DEEP)


@pytest.mark.parametrize("cell", [Cell(4, 0.2, 1.3, 2.5, 0.1), Cell(4, 2, 1.3, 2.5, 0.1), Cell(1, 0.2, 1.3, 6, 0.15)])
def test_a_wrong_drafter_costs_little_in_a_first_request_to_near_stages(cell: Cell) -> None:
    liar = Acceptance([0] * 100, [0.99] * 100, [0.99] * 100)
    slowed = World(Streaming(state=WarmState(guard=SlowdownGuard(engaged=True))), cell, liar).run(96)
    assert slowed.milliseconds <= 1.04 * plain(cell)


class SharedCore(World):
    """A world whose stages share a core."""

    def _occupy(self, lane: LaneId, number: int, frame: Frame, time: ComputeTime) -> None:
        at_work = sum(stage.busy for stage in self._lanes[lane])
        whole, self._cell = self._cell, replace(self._cell, launch=self._cell.launch * (1 + at_work))
        super()._occupy(lane, number, frame, time)
        self._cell = whole


@pytest.mark.faults("core")
@pytest.mark.parametrize(("candidates", "most"), [(1, 0.95), (4, 0.97)])
def test_undeclared_core_sharing_is_detected_and_planned_for(candidates, most, monkeypatch) -> None:
    """Core sharing is not advertised. The baseline is a client whose model of it is disabled."""
    cell = Cell(4, 10, 1, 8, 0.1)
    patient = SharedCore(Streaming(candidates), cell, acceptance(0.9)).run(600)
    monkeypatch.setattr("dsd_core.speculation.schedules.cost_model.log1p", lambda load: 0.0)
    hasty = SharedCore(Streaming(candidates), cell, acceptance(0.9)).run(600)
    assert patient.milliseconds < most * hasty.milliseconds


@pytest.mark.faults("core")
@pytest.mark.parametrize("weather", [Weather(jitter=0.5), Weather(stragglers=0.05)], ids=["jitter", "stragglers"])
def test_streaming_beats_blocking_despite_noise(weather: Weather) -> None:
    usual = 1 + weather.jitter / 2 + 9 * weather.stragglers
    streamed = run(WIDE, 0.7, weather=weather)
    assert streamed.milliseconds < 0.75 * usual * best_blocking(WIDE, acceptance(0.7))[0]


def test_the_guard_falls_back_from_a_flooding_plan(monkeypatch: pytest.MonkeyPatch) -> None:
    """Unpaced frames of one row flood the stages, so blocking takes over."""
    monkeypatch.setattr("dsd_core.speculation.schedules.estimates.Estimates.service", lambda estimates, rows: 0.0)
    monkeypatch.setattr("dsd_core.speculation.schedules.plan.plan", lambda measured: PipelinePlan(0.01, 0.003, frame_rows=1))
    spoilt = run(ALONE, 0.7, candidates=1, tokens=300)
    assert spoilt.session.report()["guard_engagements"] >= 1
    assert spoilt.milliseconds < plain(ALONE)


class FloodOfSingles(Lookahead):
    """Not one of ours: every draft in a frame of its own, at once."""

    def __init__(self) -> None:
        self._sent: set[int] = set()

    def moves(self, view: View) -> list[Move]:
        tip, drafts = view.tree.tip, list(view.tree.drafts())
        moves: list[Move] = [] if view.tip_sent else [Verify(view.lanes[0].id)]
        unsent = [node.id for node in drafts if node.id not in self._sent]
        self._sent.update(unsent)
        moves += [Verify(view.lanes[0].id, (node,)) for node in unsent]
        leaf = drafts[-1] if drafts else tip
        if not view.drafting and leaf.position < view.deepest and leaf.position - tip.position < 40:
            moves.append(Propose((leaf.id,), 1))
        return moves


def test_stages_drop_stale_work_before_they_compute_it() -> None:
    """In a flood, most queued rows are already rejected when their turn comes. Computing them would triple TPOT."""
    flood = World(FloodOfSingles(), WIDE, acceptance(0.7)).run(200)
    assert flood.milliseconds < 30
    assert flood.waste < flood.session.counts.wasted / 200


def test_paced_frames_are_faster_than_sending_each_draft_at_once() -> None:
    flood = World(FloodOfSingles(), ALONE, acceptance(0.7)).run(200)
    assert run(ALONE, 0.7, tokens=200).milliseconds < 0.6 * flood.milliseconds


@pytest.mark.faults("core")
def test_no_frame_exceeds_the_limit_on_verdict_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    """A lane can lack many ancestors of a draft, which were sent to another lane."""

    class Asked(World):
        def _transmit(self, lane: LaneId, number: int, frame: Frame, time: ComputeTime) -> None:
            asked.append(sum(node.wants_verdict for node in frame.nodes))
            super()._transmit(lane, number, frame, time)

    asked: list[int] = []
    monkeypatch.setattr("dsd_core.speculation.frames.MAX_VERDICT_ROWS", 32)
    Asked(Streaming(), Cell(1, 50, 0.5, 5, 0.1), acceptance(0.97), lanes=2).run(400)
    assert max(asked) == 32


@pytest.mark.faults("core")
def test_two_lanes_are_faster_where_the_fixed_cost_dominates() -> None:
    cell = Cell(1, 10, 1, 20, 1)
    assert run(cell, 0.7, tokens=600, lanes=2).milliseconds < run(cell, 0.7, tokens=600).milliseconds


@pytest.mark.parametrize(("cell", "fewest", "most"), [(Cell(2, 1, 4, 27, 1.2), 1.5, 4), (Cell(2, 1, 12, 7, 1), 1, 1.05)])
def test_a_draft_request_has_as_many_levels_as_fit_before_the_next_frame(cell: Cell, fewest: float, most: float) -> None:
    levels: list[int] = []

    class Counting(Streaming):
        def on_drafted(self, drafted_levels: int, seconds: float, host_seconds: float) -> None:
            if self._is_pipelined:
                levels.append(drafted_levels)
            super().on_drafted(drafted_levels, seconds, host_seconds)

    World(Counting(), cell, acceptance(0.75)).run(100)
    assert fewest <= sum(levels) / len(levels) <= most
