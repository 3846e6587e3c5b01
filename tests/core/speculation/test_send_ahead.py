"""A session announces a frame only where it is sure to send that very frame, with the tokens that the last stage supplies."""

import random
from dataclasses import replace

import pytest

from dsd_core.speculation.costs import CostCurve, PipelineCosts
from dsd_core.speculation.events import Ask, Emit, FinishReason, HeadDrafted, LaneOpened, Send, Stop, VerdictsArrived
from dsd_core.speculation.frames import ComputeTime, HeadDrafts, Lateness, Verdict
from dsd_core.speculation.schedules.blocking import BlockingPolicy
from dsd_core.speculation.schedules.policy import Plain
from dsd_core.speculation.schedules.streaming import Streaming, WarmState
from dsd_core.speculation.schedules.with_head import WithHead
from dsd_core.speculation.send_ahead import MAX_MISSES
from dsd_core.speculation.session import Session, SessionConfig
from tests.core.speculation.simulation import ToyDrafter, ToyTarget, plain_decoding

CURVE = CostCurve(((1, 0.020), (4, 0.022), (16, 0.030)))
HYBRID = PipelineCosts((CURVE, CURVE), 0.0004, prefers_chains=True, has_head=True, on_gpus=True, rollback_rows=3)
HOST_SECONDS, LATE_HOST_SECONDS, STEP_SECONDS = 0.008, 0.002, 0.002
PROMPT = (3, 1, 4, 1, 5)


def new_session(mode, **config):
    state = WarmState()
    policies = {
        "off": Plain,
        "fixed": lambda: WithHead(BlockingPolicy(3, state.estimates), state, fixed_depth=3),
        "streaming": lambda: WithHead(Streaming(state=state), state),
    }
    return Session(policies[mode](), SessionConfig(1024, 16, 512, 5.0, asks_drafter=False, **config))


class Ring:
    """Stages that answer one frame after another, and check each announced frame against what their workers have supplied."""

    def __init__(self, session, seed=0, costs=HYBRID, acceptance=0.75, short_share=0.0, takes_inputs=True):
        self.session, self.now, self.text = session, 0.0, []
        self.announcements = self.late = self.frames = 0
        self._target, self._chance = ToyTarget(seed), random.Random(seed)
        self._drafter = ToyDrafter(self._target, acceptance)
        self._short_share, self._takes_inputs = short_share, takes_inputs
        self._paths, self._queue = {0: ()}, []
        self._announced = self._supplied = None
        self.step(LaneOpened(0, costs=costs))

    def step(self, event):
        for action in self.session.step(event, self.now):
            if isinstance(action, Send):
                self._queue.append(action.frame)
            elif isinstance(action, Emit):
                self.text += [each.token for each in action.tokens]

    def answer(self, ask, frames=10_000):
        self.text, self._announced = [], None
        self.step(ask)
        for _ in range(frames):
            if not self._queue:
                break
            self._compute(self._queue.pop(0))
        return self.text == plain_decoding(self._target, ask)

    def _compute(self, frame):
        announced, self._announced = self._announced, frame.following
        self.announcements += frame.following is not None
        if not frame.nodes:
            return
        is_supplied = announced is not None and len(self._supplied) >= announced.rows
        if is_supplied:
            rows = tuple(replace(row, token=token) for row, token in zip(announced.frame().nodes, self._supplied, strict=False))
            assert (frame.nodes, frame.keep, frame.head_depth) == (rows, announced.first, announced.head_depth)
            assert frame.skips_refuted == announced.frame().skips_refuted
        is_late = is_supplied and self._takes_inputs
        self.late, self.frames = self.late + is_late, self.frames + 1
        verdicts, last = self._verify(frame)
        choice = self._target.choice(self._paths[last])
        depth = self._chance.randrange(frame.head_depth) if frame.head_depth and self._is_short() else frame.head_depth or 0
        chain = self._drafter.propose((*self._paths[last], choice), depth)[0]
        self._supplied = (choice, *chain) if frame.feeds_next else ()

        seconds = CURVE.seconds(len(frame.nodes))
        self.now += 2 * seconds + (LATE_HOST_SECONDS if is_late else HOST_SECONDS)
        time = ComputeTime(2 * seconds, seconds, lateness=Lateness.USED if is_late else Lateness.POSSIBLE)
        drafts = HeadDrafts(last, tuple(((token, 0.75),) for token in chain), depth * STEP_SECONDS)
        is_deferred = bool(frame.head_depth) and frame.defers_drafts
        if is_deferred:
            self.step(VerdictsArrived(0, verdicts, time, drafts_follow=True))
        self.now += drafts.seconds
        together = VerdictsArrived(0, verdicts, time, drafts if frame.head_depth else None)
        self.step(HeadDrafted(0, drafts) if is_deferred else together)

    def _is_short(self):
        return self._chance.random() < self._short_share

    def _verify(self, frame):
        """Return the verdicts, and the row at which the target's choices leave the frame."""
        for row in frame.nodes:
            self._paths[row.id] = (*self._paths[row.parent], row.token)
        asked = [row for row in frame.nodes if row.wants_verdict]
        last = asked[0].id
        for row in asked[1:]:
            if row.parent == last and row.token == self._target.choice(self._paths[last]):
                last = row.id
        return tuple(Verdict(row.id, self._target.choice(self._paths[row.id]), 1.0) for row in asked), last


@pytest.mark.parametrize("mode", ["off", "fixed", "streaming"])
def test_all_rounds_but_the_first_have_late_inputs(mode):
    ring = Ring(new_session(mode))
    assert ring.answer(Ask(PROMPT, 120))
    assert ring.session.counts.late_frames == ring.late == ring.session.counts.frames - 1


@pytest.mark.parametrize("mode", ["off", "fixed", "streaming"])
def test_every_announcement_is_kept_whatever_the_head_drafts_and_wherever_answers_end(mode):
    late = 0
    for seed in range(12):
        chance = random.Random(seed)
        costs = replace(HYBRID, prefers_chains=chance.random() < 0.5)
        ring = Ring(new_session(mode), seed, costs, chance.choice([0.0, 0.75, 1.0]), chance.choice([0.0, 0.3]))
        for _ in range(3):
            prompt = (*ring.session.tree.tokens[: chance.randrange(60)], *PROMPT)
            assert ring.answer(Ask(prompt, chance.randrange(1, 40), frozenset({chance.randrange(29)})))
        late += ring.late
    assert late > 30


def test_a_plain_frame_names_the_end_tokens_and_the_last_one_announces_nothing():
    ring = Ring(new_session("off"))
    ring.answer(Ask(PROMPT, 3, frozenset({99})), frames=1)
    assert ring._queue[0].following.end_tokens == (99,)
    ring._compute(ring._queue.pop())
    assert ring._queue[0].following is None


def test_drafts_beyond_a_hybrids_snapshots_are_not_announced():
    ring = Ring(new_session("fixed"), costs=replace(HYBRID, rollback_rows=2))
    assert ring.answer(Ask(PROMPT, 40))
    assert not ring.announcements


def test_a_session_with_a_standby_lane_announces_nothing():
    ring = Ring(new_session("off", standby=1))
    assert ring.answer(Ask(PROMPT, 20))
    assert not ring.announcements


def test_announcements_pause_if_the_stages_do_not_use_them():
    ring = Ring(new_session("off"), takes_inputs=False)
    assert ring.answer(Ask(PROMPT, 100))
    assert MAX_MISSES <= ring.announcements <= MAX_MISSES + 1


def test_a_lane_that_withholds_its_announced_drafts_has_a_deadline_until_the_request_ends():
    ring = Ring(new_session("fixed"))
    ring.answer(Ask(PROMPT, 40), frames=1)
    tip = ring._queue[0].nodes[0]
    time = ComputeTime(0.04, 0.02, lateness=Lateness.POSSIBLE)
    ring.step(VerdictsArrived(0, (Verdict(tip.id, 28 - ring._queue[0].nodes[1].token or 1, 1.0),), time, drafts_follow=True))
    assert ring._queue[-1].following.parent == tip.id
    assert ring.session.deadline is not None
    ring.step(Stop(FinishReason.CANCELLED))
    ring._queue.clear()
    assert ring.answer(Ask(PROMPT, 10))


def test_the_predicted_speed_counts_what_late_inputs_save():
    def predicted_over_measured(**options):
        ring = Ring(new_session("streaming"), acceptance=1.0, **options)
        assert ring.answer(Ask(PROMPT, 900))
        return ring.session.counts.main_choice().token_seconds / (ring.now / 900)

    assert predicted_over_measured() == pytest.approx(predicted_over_measured(takes_inputs=False), rel=0.04)
