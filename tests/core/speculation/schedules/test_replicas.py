"""Replicas rest while the drafter is useless or slow, and catch up when they are needed, in virtual time."""

import random
from collections import Counter
from dataclasses import replace
from functools import cache

import pytest

from dsd_core.speculation.costs import CostCurve, PipelineCosts
from dsd_core.speculation.events import LaneDraining, LaneLost
from dsd_core.speculation.schedules import plan
from dsd_core.speculation.schedules.policy import Plain
from dsd_core.speculation.schedules.replica_account import ReplicaAccount
from dsd_core.speculation.schedules.streaming import Streaming, WarmState
from dsd_core.speculation.session import Session
from testbed.emulation.virtual_time import CALM, RIGHT, Acceptance, Cell, Weather, World

PASS_SECONDS = 0.0206
FAST = Cell(stages=1, delay=1.0, draft=6.8, launch=1000 * PASS_SECONDS, node=0.0)
"""The fastest target of the DSI paper's Table 1 and its drafter, as in `python -m benchmarks table1`."""
SLOW = replace(FAST, draft=1.5 * FAST.launch)
APART = PipelineCosts((CostCurve(((1, PASS_SECONDS), (64, PASS_SECONDS))),), network_seconds=0.002)
TOKENS, TRIAL_TOKENS = 128, 12


def text(*parts):
    """Return a text from (tokens, acceptance rate) parts. Its drafter is always confident."""
    chance = random.Random(1)
    ranks = [int(chance.random() < rate) for tokens, rate in parts for _ in range(tokens)]
    return Acceptance(ranks, [0.93] * len(ranks), [0.93] * len(ranks))


USELESS, GOOD = text((400, 0.0)), text((400, 0.93))
BAD_DRAFTERS = pytest.mark.parametrize(("cell", "drafts"), [(FAST, USELESS), (SLOW, GOOD)], ids=["useless", "slow"])


class Replicas(World):
    """A world that records the frames. `events` happen once their key's number of tokens is committed."""

    def __init__(self, policy, cell, drafts, lanes, *, standby=0, costs=APART, weather=CALM, events=None):
        super().__init__(policy, cell, drafts, lanes=lanes, costs=costs, weather=weather)
        self.session = Session(policy, replace(self.session.config, standby=standby))
        self.sent = []
        """The tokens committed so far, the lane and the rows of each frame."""
        self._events = dict(events or {})

    def frames(self, since):
        return Counter(lane for tokens, lane, _ in self.sent if tokens >= since)

    def rows(self, lane, since):
        return [rows for tokens, each, rows in self.sent if tokens >= since and each == lane]

    def run(self, tokens):
        run = super().run(tokens)
        assert [each.token for each in self.committed] == [RIGHT] * tokens, "the text of plain decoding"
        return run

    def _advance(self):
        super()._advance()
        for tokens in [tokens for tokens in self._events if tokens <= len(self.committed)]:
            self._step(self._events.pop(tokens))

    def _transmit(self, lane, number, frame, time):
        self.sent.append((len(self.committed), lane, len(frame.nodes)))
        super()._transmit(lane, number, frame, time)


@cache
def plain_ms():
    return Replicas(Plain(), FAST, USELESS, 1).run(TOKENS).milliseconds


@pytest.mark.sampled("core")
@BAD_DRAFTERS
@pytest.mark.parametrize("candidates", [1, 4])
@pytest.mark.parametrize("lanes", [1, 2, 4, 7])
def test_a_bad_drafter_is_as_fast_as_plain_decoding_and_sends_as_much(cell, drafts, lanes, candidates):
    world = Replicas(Streaming(candidates), cell, drafts, lanes)
    assert plain_ms() / world.run(TOKENS).milliseconds >= 0.98
    assert world.frames(since=TRIAL_TOKENS) == {0: TOKENS - TRIAL_TOKENS}
    assert set(world.rows(0, since=TRIAL_TOKENS)) == {1}
    assert len(world.sent) <= TOKENS + TRIAL_TOKENS * (lanes - 1)


@pytest.mark.parametrize("lanes", [1, 7])
def test_a_useless_drafter_costs_little_if_round_trips_vary_and_are_longer_than_advertised(lanes):
    options = {"costs": replace(APART, network_seconds=0.0005), "weather": Weather(jitter=1.5)}
    plain = Replicas(Plain(), replace(FAST, delay=0.6), USELESS, 1, **options).run(TOKENS)
    streamed = Replicas(Streaming(), replace(FAST, delay=0.6), USELESS, lanes, **options).run(TOKENS)
    assert plain.milliseconds / streamed.milliseconds >= 0.98


def test_no_wrong_draft_blocks_the_last_lane_after_a_late_verdict_while_the_replicas_rest():
    options = {"costs": replace(APART, network_seconds=0.0003), "weather": Weather(jitter=1.5)}
    plain = Replicas(Plain(), FAST, USELESS, 1, **options).run(TOKENS)
    world = Replicas(Streaming(1), FAST, USELESS, 7, **options)
    assert plain.milliseconds / world.run(TOKENS).milliseconds >= 0.98
    assert world.frames(since=TRIAL_TOKENS) == {0: TOKENS - TRIAL_TOKENS}


@pytest.mark.parametrize("lanes", [1, 7])
def test_lone_nodes_do_not_make_the_client_plan_for_every_token(lanes, monkeypatch):
    plans, make_plan = [], plan.plan
    monkeypatch.setattr(plan, "plan", lambda measured: plans.append(measured) or make_plan(measured))
    Replicas(Streaming(), SLOW, GOOD, lanes).run(TOKENS)
    assert len(plans) < TOKENS / 6


def test_failed_trials_of_the_replicas_become_rarer():
    state, tried = WarmState(), []
    for _ in range(6):
        world = Replicas(Streaming(state=state), FAST, USELESS, 4)
        world.run(64)
        tried.append(len(world.frames(since=2)) > 1)
    assert tried == [True, True, False, False, False, True], "256 tokens after the second"


@pytest.mark.parametrize("rate", [0.5, 0.93])
def test_a_good_drafter_is_as_fast_as_if_replicas_never_rested(rate, monkeypatch):
    world = Replicas(Streaming(1), FAST, text((400, rate)), 7)
    milliseconds = world.run(TOKENS).milliseconds
    assert len(world.frames(since=TOKENS - 16)) == 7
    monkeypatch.setattr(ReplicaAccount, "pays", True)
    assert milliseconds == Replicas(Streaming(1), FAST, text((400, rate)), 7).run(TOKENS).milliseconds < plain_ms()


def test_replicas_catch_up_when_the_drafts_become_right():
    world = Replicas(Streaming(1), FAST, text((100, 0.0), (300, 0.93)), 4)
    world.run(300)
    assert not [lane for tokens, lane, _ in world.sent if lane and TRIAL_TOKENS <= tokens < 100]
    assert [world.rows(lane, since=100)[0] for lane in (1, 2, 3)] == [world.session.config.feed] * 3
    assert world.committed_at[-1] - world.committed_at[-101] < 100 * PASS_SECONDS / 2


@BAD_DRAFTERS
def test_one_resting_replica_prefills_what_it_lacks_when_the_leading_lane_is_lost(cell, drafts):
    world = Replicas(Streaming(), cell, drafts, 4, events={60: LaneLost(0)})
    assert plain_ms() / world.run(TOKENS).milliseconds >= 0.97
    assert 60 - TRIAL_TOKENS <= world.rows(1, since=60)[0] <= 60
    assert world.frames(since=61) == {1: TOKENS - 61}
    assert world.session.counts.reroutes == 1


def test_a_draining_lane_serves_until_one_resting_replica_has_caught_up():
    world = Replicas(Streaming(), FAST, USELESS, 4, events={100: LaneDraining(0)})
    assert plain_ms() / world.run(TOKENS).milliseconds >= 0.98
    assert world.rows(1, since=100)[0] == world.session.config.feed
    assert not {2, 3} & world.frames(since=TRIAL_TOKENS).keys()
    assert world.frames(since=106).keys() == {1}


def test_a_resting_replica_that_is_lost_is_replaced_by_one_that_rests_after_its_first_frame():
    world = Replicas(Streaming(), FAST, USELESS, 4, events={100: LaneLost(2)})
    assert plain_ms() / world.run(TOKENS).milliseconds >= 0.98
    assert world.frames(since=TRIAL_TOKENS) == {0: TOKENS - TRIAL_TOKENS, 4: 1}
    assert world.session.counts.reroutes == 0


def test_a_standby_lane_stays_warm_while_the_replicas_rest():
    world = Replicas(Streaming(), FAST, USELESS, 4, standby=1, events={100: LaneLost(0)})
    world.run(TOKENS)
    assert {lane for tokens, lane, _ in world.sent if 32 <= tokens < 100} == {0, 1}
    assert world.rows(1, since=100)[0] <= 16


class OnePipeline(World):
    """Only one lane is open at a time. If it `fails`, another takes its place after four tokens."""

    def __init__(self, *, fails=False, lanes=1):
        costs = PipelineCosts((CostCurve(((1, 0.027), (8, 0.111))),) * 3, 0.004)
        super().__init__(Streaming(), Cell(3, 1, 2, 15, 12), text(*[(40, 0), (20, 0.95)] * 3), lanes=lanes, costs=costs)
        self._fails, self._is_open = fails, False

    def _open(self, lane):
        if not self._is_open:
            super()._open(lane)
        self._is_open = True

    def _advance(self):
        super()._advance()
        if self._fails and len(self.committed) > 4:
            self._fails = self._is_open = False
            self._step(LaneLost(0))

    def seconds_after_the_start(self):
        self.run(120)
        return self.committed_at[-1] - self.committed_at[19]


@pytest.mark.parametrize("lanes", [1, 2])
def test_a_session_without_replicas_uses_bursts_of_right_drafts_after_a_failover(lanes):
    after_failover = OnePipeline(fails=True, lanes=lanes).seconds_after_the_start()
    assert after_failover == pytest.approx(OnePipeline().seconds_after_the_start(), rel=0.02)


def test_a_standby_lane_is_no_replica(monkeypatch):
    charged = []
    monkeypatch.setattr(ReplicaAccount, "on_committed", lambda *given, **options: charged.append(options))
    Replicas(Streaming(), FAST, USELESS, 1, standby=1).run(16)
    assert not charged
    Replicas(Streaming(), FAST, USELESS, 2).run(16)
    assert charged
