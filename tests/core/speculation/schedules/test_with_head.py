"""Draft heads in virtual time: the output never changes, and a head is used only as far as it pays."""

import math
import random
from collections import Counter
from dataclasses import replace

import pytest

from dsd_core.speculation.costs import PipelineCosts
from dsd_core.speculation.events import Ask, DraftKind, HeadDrafted, LaneOpened, Send
from dsd_core.speculation.frames import MAX_HEAD_DEPTH, HeadDrafts, Sharing
from dsd_core.speculation.schedules.blocking import BlockingPolicy
from dsd_core.speculation.schedules.streaming import Streaming, WarmState
from dsd_core.speculation.schedules.with_head import WithHead
from dsd_core.speculation.session import Session, SessionConfig
from testbed.emulation.head_world import Head, HeadWorld
from testbed.emulation.virtual_time import Cell, plain
from tests.core.speculation.simulation import ToyDrafter, ToyTarget, World
from tests.core.speculation.test_simulation import next_prompt, some_weather
from tests.scale import count

pytestmark = pytest.mark.scaled("core")

NEAR, FAR, DEAR_ROWS = Cell(4, 0.2, 2, 5, 0.25), Cell(4, 50, 2, 5, 0.25), Cell(4, 10, 2, 5, 2.5)
CONTESTS = [replace(NEAR, draft=20), DEAR_ROWS]


def with_head(mode="streaming"):
    state, length = WarmState(), 5 if mode == "fixed" else None
    policy = Streaming(state=state) if mode == "streaming" else BlockingPolicy(length, state.estimates)
    return WithHead(policy, state, fixed_depth=length)


class UnrulyHeads(World):
    """Two of three lanes have a head, which drafts after any verdict, asked or not, and claims any time."""

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self._contexts = {}

    def _step(self, event):
        if isinstance(event, LaneOpened):
            event = replace(event, costs=PipelineCosts(has_head=event.lane % 3 != 1, prefers_chains=event.lane % 3 == 2))
        super()._step(event)

    def _verdict(self, node, context):
        self._contexts[node.id] = context
        return super()._verdict(node, context)

    def _return(self, arrived):
        verdict = self._chance.choice(arrived.verdicts)
        chain = self._drafter.propose((*self._contexts[verdict.node], verdict.choice), self._chance.randint(0, 8))[0]
        steps = tuple(((token, 0.7), ((token - 1) % 29, 0.2)) for token in chain)
        drafts = HeadDrafts(verdict.node, steps, self._chance.choice([0.0, 0.001, 0.001, 4000.0]))
        has_head, is_deferred = arrived.lane % 3 != 1, self._chance.random() < 0.5
        super()._return(replace(arrived, drafts=drafts) if has_head and not is_deferred else arrived)
        if has_head and is_deferred:
            super()._return(HeadDrafted(arrived.lane, drafts))


@pytest.mark.faults("core")
def test_the_output_is_that_of_plain_decoding_despite_faults_and_failovers():
    brought, reroutes = Counter(), 0
    for seed in range(count(40, 400, 1500)):
        chance, target = random.Random(seed), ToyTarget(seed)
        mode = chance.choice(["streaming", "blocking", "fixed"])
        asks = mode != "fixed" and chance.random() < 0.6
        slack, lanes = chance.choice([0, 40]), chance.choice([1, 1, 2])
        config = SessionConfig(64 + slack, slack, chance.choice([3, 512]), 5.0, lanes, seed % 2, asks_drafter=asks)
        session = Session(with_head(mode), config)
        drafter = ToyDrafter(target, chance.choice([0.0, 0.7, 1.0]))
        world = UnrulyHeads(session, target, drafter, weather=some_weather(chance), seed=seed, linear=False)
        for _ in range(2):
            world.ask(next_prompt(tuple(session.tree.tokens), chance), chance.randint(0, 32))  # It checks the output.
        brought, reroutes = brought + session.counts.brought, reroutes + session.counts.reroutes
    assert min(brought[DraftKind.HEAD], brought[DraftKind.MODEL], reroutes) > 10


@pytest.mark.parametrize("seed", range(4))
def test_without_a_head_the_actions_are_those_of_the_usual_policy(seed):
    logs = []
    for policy in (Streaming(), with_head()):
        target, weather = ToyTarget(seed), some_weather(random.Random(seed))
        session = Session(policy, SessionConfig(104, 40, round_seconds=5.0))
        world = World(session, target, ToyDrafter(target, 0.7, 3), weather=weather, seed=seed, linear=False)
        world.ask((1, 2, 3), 20)
        logs.append((world.log, session.report()))
    assert logs[0] == logs[1]


@pytest.mark.faults("core")
@pytest.mark.parametrize("cell", CONTESTS[: count(1, 2)])
def test_the_default_is_about_as_fast_as_the_better_source(cell):
    head, drafter, both = (HeadWorld(cell, *each).run(1000) for each in ((Head(), None), (None, 0.7), (Head(), 0.7)))
    assert min(head.milliseconds, drafter.milliseconds) / both.milliseconds >= 0.95


@pytest.mark.faults("core")
@pytest.mark.parametrize(("of_head", "of_model"), [(0.75, 0.75), (0.85, 0.5), (0.5, 0.85)])
@pytest.mark.parametrize("cell", [Cell(2, 1.3, 5, 26, 1.2), Cell(3, 25, 5, 17.5, 0.8)], ids=["LAN", "three homes"])
def test_in_chains_a_head_and_a_drafter_are_about_as_fast_as_the_better_of_them(cell, of_head, of_model):
    def milliseconds(head, drafter):
        return sum(HeadWorld(cell, head, drafter, seed=seed, chains=True).run(150).milliseconds for seed in (1, 2))

    head = Head(of_head, step=1.5)
    assert min(milliseconds(head, None), milliseconds(None, of_model)) / milliseconds(head, of_model) >= 0.95


@pytest.mark.faults("core")
def test_a_head_does_not_slow_a_far_better_drafter():
    drafter, both = HeadWorld(FAR, None, 0.9).run(128), HeadWorld(FAR, Head(), 0.9).run(128)
    assert drafter.milliseconds / both.milliseconds >= 0.97


@pytest.mark.sampled("core")
@pytest.mark.parametrize("cell", [NEAR, FAR, DEAR_ROWS])
def test_a_head_that_is_always_wrong_is_paused(cell):
    world = HeadWorld(cell, Head(wrong_until=math.inf), None)
    assert plain(cell) / world.run(256).milliseconds >= 0.97
    assert sum(frame.head_depth != 0 for frame in world.frames[-128:]) <= 8


def test_a_draft_model_drafts_where_the_taps_would_take_longer_than_a_round():
    class SlowUplink(HeadWorld):
        def _step(self, event):
            if isinstance(event, LaneOpened):
                event = replace(event, costs=replace(event.costs, link_row_seconds=(0.001,), tapped_link_row_seconds=(0.5,)))
            super()._step(event)

    world = SlowUplink(FAR, Head(), 0.8)
    assert world.run(100).milliseconds < 0.6 * plain(FAR)
    assert not world.session.counts.brought[DraftKind.HEAD]


@pytest.mark.faults("core")
def test_a_paused_head_is_used_again_once_it_is_right():
    world = HeadWorld(FAR, Head(wrong_until=80), None)
    world.run(400)
    assert any(frame.head_depth == 0 for frame in world.frames)
    assert 1000 * (world.committed_at[-1] - world.committed_at[-101]) / 100 < plain(FAR) / 2


@pytest.mark.parametrize(("step", "drafter", "is_asked"), [(5, 0.9, False), (5, None, True), (0.2, 0.9, True)])
def test_among_other_sessions_a_head_rests_only_beside_a_faster_draft_model(step, drafter, is_asked):
    class Crowded(HeadWorld):
        def _pass_on(self, lane, number, frame, time):
            super()._pass_on(lane, number, frame, replace(time, sharing=Sharing(sessions=2, decoding=4)))

    world = Crowded(NEAR, Head(0.9, step), drafter)
    world.run(120)
    assert {frame.head_depth != 0 for frame in world.frames[10:]} == {is_asked}


def test_a_head_that_is_slower_than_the_target_is_paused():
    session = HeadWorld(NEAR, Head(step=30), None).run(100).session
    assert session.counts.brought[DraftKind.HEAD] < 20


def test_later_drafts_of_a_block_are_in_flight_while_the_first_are_verified():
    cell = Cell(3, 10, 10, 5, 6)
    world = HeadWorld(cell, Head(0.85, step=2, drafts_blocks=True), None, chains=True)
    speedup = plain(cell) / world.run(100).milliseconds
    later = [frame for frame in world.frames if frame.nodes[0].id != frame.keep]
    assert len(later) > len(world.frames) / 2
    assert {frame.head_depth for frame in later[10:]} == {MAX_HEAD_DEPTH}
    # No round of one frame can be as fast, whatever its depth.
    assert speedup > max(sum(0.85**step for step in range(rows)) * plain(cell) / cell.round_trip(rows) for rows in range(1, 10))


def test_on_a_slow_link_only_the_end_of_a_prompt_is_tapped():
    session = Session(with_head(), SessionConfig(1000, chunk=100, asks_drafter=False))
    session.step(LaneOpened(1, costs=PipelineCosts(has_head=True, tapped_link_row_seconds=(0.008,))), 0.0)
    sent = [action.frame for action in session.step(Ask((7,) * 500, 10), 0.0) if isinstance(action, Send)]
    assert [frame.head_depth for frame in sent] == [0, 0, 0, 3, 3]


@pytest.mark.sampled("core")
@pytest.mark.parametrize("chains", [True, False])
@pytest.mark.parametrize("sources", [(Head(), None), (None, 0.7)], ids=["head", "drafter"])
def test_stages_that_prefer_chains_get_no_branches(sources, chains):
    world = HeadWorld(FAR, *sources, chains=chains)
    assert world.run(40).milliseconds < plain(FAR) / 1.5
    parents = [row.parent for frame in world.frames for row in frame.nodes if row.id != frame.keep]
    assert (len(set(parents)) == len(parents)) == chains


@pytest.mark.parametrize(("is_batched", "milliseconds"), [(False, 8.0), (True, 3.2)])
def test_a_step_that_four_sessions_have_shared_counts_as_one_sessions_step(is_batched, milliseconds):
    class Shared(HeadWorld):
        def _step(self, event):
            if drafts := getattr(event, "drafts", None):
                event = replace(event, drafts=replace(drafts, is_batched=is_batched, range_size=1000))
            if time := getattr(event, "time", None):
                event = replace(event, time=replace(time, sharing=Sharing(sessions=4, decoding=4)))
            super()._step(event)

    report = Shared(FAR, Head(step=milliseconds), None).run(40).session.report()
    assert (report["head_step_seconds"], report["head_range"]) == (pytest.approx(0.002), 1000)
