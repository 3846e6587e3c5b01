"""A client's session and a node that decodes ahead, joined by a link in virtual time."""

import heapq
import random
from dataclasses import replace
from functools import partial
from itertools import count

import pytest

from dsd_core.errors import ProtocolError
from dsd_core.speculation.acceptance.acceptance import Adaptive
from dsd_core.speculation.ahead.granted_run import MIN_WINDOW_TOKENS, window_tokens
from dsd_core.speculation.ahead.node_decoder import NodeDecoder, StreamVerdicts
from dsd_core.speculation.costs import CostCurve, PipelineCosts
from dsd_core.speculation.drafting.draft_cache import DraftCache, DraftCacheView
from dsd_core.speculation.events import (
    Ask,
    Draft,
    DraftedToken,
    Emit,
    Finish,
    FinishReason,
    LaneLost,
    LaneOpened,
    OpenLane,
    Origin,
    Prune,
    RunProgress,
    Send,
    Stop,
    Tick,
    VerdictsArrived,
)
from dsd_core.speculation.frames import MAX_AHEAD_TOKENS, NO_TIME, Verdict
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_core.speculation.schedules.ahead_plan import ahead_token_seconds
from dsd_core.speculation.schedules.policy import Plain
from dsd_core.speculation.schedules.schedule import Schedule
from dsd_core.speculation.schedules.streaming import Streaming
from dsd_core.speculation.session import Session, SessionConfig
from dsd_core.speculation.stage_tree import StageTree

PASS_SECONDS, DRAFT_SECONDS, OCEAN = 0.03, 0.003, 0.14
CURVE = CostCurve(((1, PASS_SECONDS), (32, 2 * PASS_SECONDS)))
PROMPT, CAPACITY, VOCABULARY = [1, 2, 3], 2000, 1000


def choice_after(path):
    return (31 * path[-1] + 7 * len(path)) % VOCABULARY


def answer_to(prompt, tokens):
    text = list(prompt)
    while len(text) < len(prompt) + tokens:
        text.append(choice_after(text))
    return text[len(prompt) :]


class Node:
    """A stage with the whole model, which does what `dsd_node/stage/decode_ahead.py` does."""

    def __init__(self, world, lane):
        self.world, self.lane = world, lane
        self.tree, self.decoder = StageTree(CAPACITY), None
        self.passes, self.free_at = 0, 0.0

    def receive(self, frame):
        grant = frame.grant
        if grant and grant.tokens and not frame.nodes:
            if self.decoder and self.decoder.grant.after == grant.after:
                self.step(self.decoder, grant)
            return
        costs = PipelineCosts((CURVE,), drafter_stage=0, on_gpus=True)
        has_drafter = self.world.node_drafts
        self.decoder = NodeDecoder(grant, costs, CAPACITY, has_drafter=has_drafter) if grant and grant.tokens else None
        if frame.nodes:
            self.submit(frame, None)

    def submit(self, frame, decoder):
        self.tree.register(frame)
        seconds = CURVE.seconds(len(frame.nodes))
        self.free_at = max(self.free_at, self.world.now) + seconds
        self.world.at(self.free_at, partial(self.compute, frame, decoder, NO_TIME.plus(seconds)))

    def compute(self, frame, decoder, time):
        self.passes += 1
        rows = [frame.nodes[row] for row in self.tree.place(frame).rows]
        wanted = [row.id for row in rows if row.wants_verdict]
        verdicts = tuple(Verdict(row, choice_after(self.tree.path(row).tolist()), 1.0) for row in wanted)
        if decoder is not None:
            return self.step(decoder, VerdictsArrived(0, verdicts, time))
        self.world.answer(VerdictsArrived(self.lane, verdicts, time))
        if verdicts and self.decoder and verdicts[-1].node == self.decoder.grant.after:
            tokens = [*self.tree.path(verdicts[-1].node).tolist(), verdicts[-1].choice]
            self.perform(self.decoder, self.decoder.begin(tokens, self.world.now))

    def step(self, decoder, event):
        if decoder is self.decoder and not decoder.has_ended:
            self.perform(decoder, decoder.step(event, self.world.now))

    def perform(self, decoder, actions):
        for action in actions:
            match action:
                case Send():
                    self.submit(action.frame, decoder)
                case Prune():
                    self.tree.prune(action.nodes)
                case Draft():
                    self.world.draft(decoder.session, action, partial(self.step, decoder))
                case StreamVerdicts():
                    self.world.answer(VerdictsArrived(self.lane, action.verdicts, run=action.run))
        if (due := decoder.deadline) is not None and due > self.world.now:
            self.world.at(due, partial(self.step, decoder, Tick()))


class World:
    """`tamper` turns each streamed message into those that arrive. With a draft `cache`, the client has no draft model."""

    def __init__(
        self, policy, round_trip=OCEAN, *, node_drafts=False, acceptance=0.8, seed=0, tamper=None, rule=None, cache=None,
        **config,
    ):  # fmt: skip
        draft_cache = cache and DraftCacheView(cache, ChoiceRule(SamplingParams(temperature=0.0)))
        self.session = Session(policy, SessionConfig(CAPACITY, asks_drafter=cache is None, **config), rule, draft_cache)
        self.round_trip, self.node_drafts, self.acceptance, self.tamper = round_trip, node_drafts, acceptance, tamper
        self.seed, self.now, self.agenda, self.order = seed, 0.0, [], count()
        self.nodes, self.tokens, self.times, self.reason = [], [], [], None
        self.is_stalled = False

    def at(self, time, happen):
        heapq.heappush(self.agenda, (time, next(self.order), happen))

    def answer(self, arrived):
        for each in self.tamper(arrived) if self.tamper and arrived.run else [arrived]:
            self.at(self.now + self.round_trip / 2, partial(self.step, each))

    def draft(self, session, draft, deliver):
        contexts, proposals = session.tree.contexts(draft.parents), []
        for tail in contexts.tails:
            path, branch = [*contexts.trunk, *tail], []
            while len(branch) < draft.steps and self.acceptance ** len(branch) >= draft.least:
                is_wrong = random.Random(hash((self.seed, path[-1], len(path)))).random() >= self.acceptance
                path.append(choice_after(path) + is_wrong)
                branch.append(DraftedToken(path[-1], max(self.acceptance, 0.05), siblings=()))
            proposals.append([tuple(branch)])
        seconds = max(len(branch) for [branch] in proposals) * DRAFT_SECONDS
        self.at(self.now + seconds, partial(deliver, draft.answered(proposals, seconds)))

    def step(self, event):
        for action in [] if self.is_stalled else self.session.step(event, self.now):
            match action:
                case OpenLane():
                    self.nodes.append(Node(self, len(self.nodes)))
                    step = DRAFT_SECONDS if self.node_drafts else None
                    costs = PipelineCosts((CURVE,), self.round_trip, decodes_ahead=True, node_draft_seconds=step)
                    self.at(self.now, partial(self.step, LaneOpened(len(self.nodes) - 1, costs=costs)))
                case Send():
                    self.at(self.now + self.round_trip / 2, partial(self.nodes[action.lane].receive, action.frame))
                case Draft():
                    self.draft(self.session, action, self.step)
                case Emit():
                    self.tokens += action.tokens
                    self.times += [self.now] * len(action.tokens)
                case Finish():
                    self.reason = action.reason

    def ask(self, tokens, prompt=PROMPT, end_tokens=(), until=None):
        """Return the answer, or its beginning once it has `until` tokens."""
        self.tokens, self.times, self.reason = [], [], None
        self.step(Ask(prompt, tokens, frozenset(end_tokens)))
        return self.go_on(until)

    def go_on(self, until=None):
        while self.reason is None and len(self.tokens) < (until or CAPACITY):
            due = self.session.deadline
            if due is not None and (not self.agenda or due < self.agenda[0][0]):
                self.now = max(self.now, due)
                self.step(Tick())
            else:
                self.advance()
        return [each.token for each in self.tokens]

    def advance(self):
        self.now, _, happen = heapq.heappop(self.agenda)
        happen()

    def drain(self):
        while self.agenda:
            self.advance()

    @property
    def token_seconds(self):
        return (self.times[-1] - self.times[0]) / (len(self.times) - 1)

    @property
    def schedule(self):
        return self.session.counts.main_choice().schedule


@pytest.mark.parametrize("policy", [Plain, Streaming])
def test_a_far_node_decodes_at_the_pace_of_its_passes_beyond_one_window(policy):
    world = World(policy())
    assert world.ask(400) == answer_to(PROMPT, 400)
    assert world.schedule is Schedule.AHEAD
    assert world.token_seconds == pytest.approx(PASS_SECONDS)
    assert world.nodes[0].passes == 400


def test_a_far_node_with_a_draft_model_is_as_fast_as_predicted():
    far = World(Streaming(), node_drafts=True)
    assert far.ask(300) == answer_to(PROMPT, 300)
    assert far.token_seconds == pytest.approx(ahead_token_seconds(CURVE, DRAFT_SECONDS, acceptance=0.8), rel=0.15)
    accepted = sum(token.origin is Origin.ACCEPTED for token in far.tokens)
    assert far.session.counts.right.total() == accepted > 150


def test_a_near_client_with_a_good_drafter_keeps_drafting():
    world = World(Streaming(), 0.002)
    world.ask(200)
    assert not any(schedule is Schedule.AHEAD for schedule, _ in world.session.counts.scheduled)


def test_a_near_client_keeps_drafting_from_its_draft_cache():
    world = World(Streaming(), 0.001, cache=DraftCache())
    world.ask(20)
    assert not any(schedule is Schedule.AHEAD for schedule, _ in world.session.counts.scheduled)


@pytest.mark.parametrize("round_trip", [0.01, OCEAN])
def test_the_client_drafts_while_the_answer_repeats_an_earlier_one_and_the_node_decodes_the_rest(round_trip):
    cache = DraftCache()
    cache.earlier.add(answer_to(PROMPT, 200)[20:])
    world = World(Streaming(), round_trip, cache=cache)
    assert world.ask(260) == answer_to(PROMPT, 260)
    assert (world.times[199] - world.times[50]) / 149 < PASS_SECONDS / 3
    assert (world.times[-1] - world.times[-41]) / 40 == pytest.approx(PASS_SECONDS)


def test_a_repetition_that_is_shorter_than_two_round_trips_does_not_end_a_run():
    cache = DraftCache()
    cache.earlier.add(answer_to(PROMPT, 40)[20:])
    world = World(Streaming(), cache=cache)
    world.ask(80)
    assert world.token_seconds == pytest.approx(PASS_SECONDS)


def test_a_node_looks_up_by_itself_what_an_earlier_text_shares_with_the_prompt():
    cache, passage = DraftCache(), list(range(100, 140))
    cache.earlier.add(passage)
    world = World(Streaming(), cache=cache)
    world.ask(2, [*passage, *passage[:20]], until=1)
    assert world.nodes[0].decoder is not None


@pytest.mark.faults("core")
def test_a_near_client_leaves_decoding_to_the_node_until_its_drafter_pays_again():
    world = World(Streaming(), 0.01, acceptance=0.0)
    world.ask(1200, until=300)
    assert world.schedule is Schedule.AHEAD
    world.acceptance = 0.95
    assert world.go_on() == answer_to(PROMPT, 1200)
    assert (world.times[-1] - world.times[-200]) / 200 < 0.6 * PASS_SECONDS


@pytest.mark.parametrize("options", [{"may_decode_ahead": False}, {"lanes": 2}, {"rule": Adaptive(1.0)}], ids=str)
def test_a_session_that_needs_its_own_drafts_grants_no_run(options):
    world = World(Streaming(), **options)
    world.ask(20)
    assert world.schedule is not Schedule.AHEAD
    assert all(node.decoder is None for node in world.nodes)


def test_the_node_stops_at_an_end_token_by_itself():
    world, answer = World(Plain()), answer_to(PROMPT, 20)
    assert world.ask(200, end_tokens=[answer[-1]]) == answer
    world.drain()
    assert (world.reason, world.nodes[0].passes) == (FinishReason.STOP, 20)


def test_a_stop_reaches_the_node_within_a_round_trip():
    world = World(Plain())
    world.ask(400, until=10)
    world.step(Stop(FinishReason.CANCELLED))
    world.drain()
    assert world.nodes[0].passes <= 10 + OCEAN / PASS_SECONDS + 2


@pytest.mark.parametrize("node_drafts", [False, True])
def test_a_stalled_client_stops_the_node_within_its_window(node_drafts):
    world = World(Streaming(), node_drafts=node_drafts)
    world.ask(1000, until=10)
    world.is_stalled = True
    world.drain()
    window = window_tokens(PipelineCosts((CURVE,), OCEAN))
    assert window - 10 < len(world.nodes[0].decoder.session.tree.tokens) - len(PROMPT) <= 1 + window + 32


def test_the_window_is_short_on_a_slow_node_and_never_exceeds_the_limit():
    windows = [window_tokens(PipelineCosts((CostCurve(((1, seconds),)),), OCEAN)) for seconds in (1.0, 0.001)]
    assert windows == [MIN_WINDOW_TOKENS, MAX_AHEAD_TOKENS]


def test_a_node_that_falls_silent_is_replaced_within_seconds():
    world = World(Plain(), tamper=lambda arrived: [arrived] if arrived.lane or arrived.run.offset < 10 else [])
    assert world.ask(30) == answer_to(PROMPT, 30)
    assert world.session.counts.reroutes == 1
    assert world.now < 5


def with_more(arrived):
    verdicts = tuple(replace(arrived.verdicts[0], node=arrived.verdicts[0].node + offset) for offset in range(100))
    return [replace(arrived, verdicts=verdicts, run=replace(arrived.run, origins=(Origin.BONUS,) * 100))]


def with_id(node):
    return lambda arrived: [replace(arrived, verdicts=(replace(arrived.verdicts[0], node=node),))]


@pytest.mark.parametrize(
    ("tamper", "cause"),
    [
        (lambda arrived: [arrived] * 2, "out of order"),
        (lambda arrived: [arrived] if arrived.run.offset != 3 else [], "out of order"),
        (with_more, "more than the 49 verdicts"),
        (with_id(1), "must increase"),
        (with_id(10**6), "must increase"),
        (lambda arrived: [replace(arrived, verdicts=(), run=replace(arrived.run, origins=()))], "without verdicts"),
        (lambda arrived: [replace(arrived, run=RunProgress(99, 0, arrived.run.origins))], "without a grant"),
    ],
)
def test_a_node_that_streams_too_much_or_out_of_order_is_a_protocol_error(tamper, cause):
    with pytest.raises(ProtocolError, match=cause):
        World(Plain(), tamper=tamper).ask(50)


def test_a_standby_lane_that_commits_another_token_ends_the_run():
    world = World(Plain(), standby=1)
    world.at(0.01, partial(world.step, VerdictsArrived(1, (Verdict(len(PROMPT), 999, 0.0),))))
    assert world.ask(30) == [999, *answer_to([*PROMPT, 999], 29)]


@pytest.mark.sampled("core")
@pytest.mark.parametrize("seed", range(12))
def test_turns_with_stops_and_lost_lanes_give_the_targets_text(seed):
    chance = random.Random(seed)
    policy, round_trip = chance.choice([Plain, Streaming])(), chance.choice([0.004, 0.04, OCEAN])
    options = {"node_drafts": chance.random() < 0.5, "acceptance": chance.choice([0.1, 0.8]), "standby": chance.randrange(2)}
    if seed % 2:
        options["cache"] = DraftCache()
        options["cache"].earlier.add(answer_to(PROMPT, 150)[chance.randrange(8) :])
    world, prompt = World(policy, round_trip, seed=seed, **options), PROMPT
    for _ in range(5):
        tokens = chance.randint(1, 60)
        answer = world.ask(tokens, prompt, until=chance.randint(1, 40))
        if chance.random() < 0.5:
            world.step(LaneLost(world.session.leading))
            answer = world.go_on(chance.randint(1, 60))
        world.step(Stop(FinishReason.CANCELLED))
        assert answer == answer_to(prompt, tokens)[: len(answer)]
        prompt = [*prompt, *answer[: chance.randint(1, len(answer))], *[5] * chance.randrange(2)]
