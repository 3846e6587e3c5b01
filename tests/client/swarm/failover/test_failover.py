"""The two machines of failover, on events alone."""

import math
from itertools import combinations, product

import pytest

from dsd_client.swarm.failover.budget import WaitBudget
from dsd_client.swarm.failover.events import (
    Fail,
    InQueue,
    LaneFound,
    LeaveAttempt,
    NoRoute,
    Open,
    PipelineOption,
    Probe,
    RaceProgress,
    Routed,
    Suspended,
    Wait,
    Wanted,
)
from dsd_client.swarm.failover.health import (
    Answered,
    FailureKind,
    LaneFailed,
    Listed,
    PeerHealth,
    Probed,
    RequestEnded,
    Sighting,
    Status,
    Witness,
)
from dsd_client.swarm.failover.search import PipelineSearch, SearchState
from dsd_client.swarm.failover.timers import SETTLE_SECONDS
from dsd_core.errors import Code, NoPeers, NotCovered, OutOfCapacity, PeerLost, Refused, TimedOut
from dsd_core.membership.record import MachineInfo, PlacementInfo
from dsd_core.network.identity import Identity
from dsd_core.planning.absence import MAX_ABSENCE_SECONDS
from dsd_core.planning.routes.routing import Links, Offer, contains, fastest_pipeline
from tests.core.membership.conftest import HOLDING, record_of

FULL = OutOfCapacity("it is full", retry_after=3.0)
FURTHER = Wanted(is_first=False)


class Request:
    """A search among two stages for each layer: a and the slower a2, b and b2, and so on."""

    def __init__(self, layers=2, timeout=60.0, limit=math.inf, health=None, caller=""):
        self.layers, self.now, self.lanes = layers, 0.0, 0
        spans = {"abc"[layer] + copy: range(layer, layer + 1) for layer in range(layers) for copy in ("", "2")}
        self.offers = {name: Offer(span, seconds=len(name)) for name, span in spans.items()}
        self.health, self.witness = health or PeerHealth(), Witness(caller)
        self.budget = WaitBudget(timeout, limit)
        self.search = PipelineSearch(self.health, self.budget, self.witness, layers, long_tokens=1024)
        self.probe()

    def probe(self, *silent):
        seen = {name: Sighting(Status.SERVING, offer.span, name, self.now) for name, offer in self.offers.items()}
        self.health.step(Probed(seen | {name: seen[name]._replace(status=Status.SILENT) for name in silent}), self.now)

    def step(self, event):
        return self.search.step(event, self.now)

    def best(self):
        return fastest_pipeline(self.offers, self.layers, Links(), self.search.avoided(self.now))

    def attempt(self, wanted=FURTHER, **candidate):
        action = self.step(wanted)
        while action == Probe():
            self.probe()
            action = self.step(Routed(PipelineOption(self.best(), **candidate)))
        return action

    def fail(self, route, suspects=(), error=None, failure=FailureKind.BLOCKED, **more):
        self.lanes += 1
        error = error or TimedOut(f"{suspects or route} is stuck")
        self.step(LaneFailed(self.witness, self.lanes, route, suspects or route, failure, error, self.now, **more))

    def suspend(self, route):
        self.lanes += 1
        self.step(Suspended(LaneFailed(self.witness, self.lanes, route, route, FailureKind.WRONG, FULL, self.now)))


@pytest.mark.parametrize("layers", [2, 3])
@pytest.mark.parametrize("is_located", [True, False], ids=["stages say who hangs", "nobody says"])
def test_every_pair_of_hangs_and_broken_links_is_passed_without_a_pause(layers, is_located):
    routes = list(product(*[(name, name + "2") for name in "abc"[:layers]]))
    faults = sorted({route[start : start + length] for route in routes for start in range(layers) for length in (1, 2)})
    for pair in combinations(faults, 2):
        request, tried = Request(layers), []
        while isinstance(action := request.attempt(), Open):
            if not (hit := [fault for fault in pair if contains(action.route, fault)]):
                break
            tried.append(action.route)
            request.fail(action.route, hit[0] if is_located and len(hit[0]) == 1 else ())
        has_healthy = any(not (contains(route, pair[0]) or contains(route, pair[1])) for route in routes)
        assert (isinstance(action, Open), len(set(tried))) == (has_healthy, len(tried)), pair
        assert len(tried) <= (2 if is_located and has_healthy else len(routes)), pair


def test_a_struck_pipeline_is_tried_again_after_a_pause_that_doubles_up_to_a_limit():
    request, pauses = Request(layers=1), []
    while len(pauses) < 7:
        action = request.attempt()
        request.fail(action.route) if isinstance(action, Open) else pauses.append(action.seconds)
    assert (pauses, request.lanes) == ([0.1, 0.2, 0.4, 0.8, 1.6, 2.0, 2.0], 14)


@pytest.mark.parametrize(("failure", "seconds"), [(FailureKind.BLOCKED, MAX_ABSENCE_SECONDS), (FailureKind.BROKEN, 60.0)])
def test_a_hang_is_waited_for_like_an_absence_but_a_crash_is_not(failure, seconds):
    request = Request(layers=1)
    while not isinstance(action := request.attempt(), Fail):
        request.fail(action.route, failure=failure) if isinstance(action, Open) else None
        request.now += action.seconds if isinstance(action, Wait) else 0.5
    assert (request.now, "is stuck" in str(action.error)) == (pytest.approx(seconds, abs=5), True)


@pytest.mark.parametrize(("was_open", "outcome"), [(True, Fail), (False, Wait)])
def test_a_request_that_every_pipeline_admits_but_has_no_memory_to_compute_fails_at_once(was_open, outcome):
    request = Request(layers=1)
    while isinstance(action := request.attempt(), Open):
        request.fail(action.route, error=OutOfCapacity("out of memory"), failure=FailureKind.WRONG, was_open=was_open)
    assert (type(action), request.lanes) == (outcome, 2)


def test_a_hang_counts_for_its_caller_for_a_minute_and_ends_with_a_token():
    first = Request()
    first.fail(("a", "b"), ("b",), is_admitted=True)
    first.step(RequestEnded(first.witness))
    same, other = (Request(health=first.health, caller=caller) for caller in ("", "other"))
    assert (same.best(), other.best()) == (("a", "b2"), ("a", "b"))
    assert same.search.may_use_cache(("a", "b"), 0.0), "it does not take a conversation from its cache"
    assert not same.search.avoided(SETTLE_SECONDS)
    other.step(Answered(("a", "b")))
    assert same.best() == ("a", "b")


def test_a_stage_that_blames_its_neighbour_strikes_only_their_hop():
    request = Request()
    del request.offers["b2"]
    request.fail(("a", "b"), error=PeerLost("the stage at b cannot be reached"))
    assert request.attempt() == Open(("a2", "b"))


def test_an_absence_takes_the_blame_for_a_lane_until_it_is_over():
    request = Request()
    request.fail(("a", "b"), failure=FailureKind.BROKEN, has_advanced=True)
    request.now += 1
    request.probe("b")
    assert request.search.avoided(request.now) == {("b",): 1}
    request.probe()
    assert not request.search.avoided(request.now)


def test_a_suspended_answer_queues_on_its_own_stages_once():
    request = Request()
    request.suspend(("a2", "b2"))
    assert request.step(FURTHER) == Open(("a2", "b2"), queues=True)
    request.step(InQueue(has_left=True))
    assert request.step(FURTHER) == Probe()


@pytest.mark.parametrize("looks_full", [False, True], ids=["alone", "among others"])
def test_a_request_that_is_always_suspended_ends_at_its_timeout(looks_full):
    request = Request(layers=1, timeout=10.0, limit=10.0)
    while not isinstance(action := request.attempt(looks_full=looks_full), Fail) and request.now < 100:
        if isinstance(action, Open):
            request.step(InQueue(has_left=True))
            request.suspend(action.route)
        request.now += action.seconds if isinstance(action, Wait) else 0.1
    assert (request.now, "it is full" in str(action.error)) == (pytest.approx(10, abs=2.5), True)


def test_lanes_that_broke_before_the_last_token_do_not_shorten_the_wait_for_a_hang():
    """The broken lanes may be standby lanes, whose loss the serving lane outlasts without a new search."""
    request = Request(layers=1)
    for _ in range(3):
        request.fail(("a2",), error=PeerLost(), failure=FailureKind.BROKEN)
        request.budget.resume(request.now)
    while not isinstance(action := request.attempt(), Fail):
        request.fail(action.route) if isinstance(action, Open) else None
        request.now += action.seconds if isinstance(action, Wait) else 0.5
    assert request.now == pytest.approx(MAX_ABSENCE_SECONDS, abs=5)


def test_full_pipelines_are_routed_again_without_blame_and_a_dead_one_does_not_hide_them():
    request = Request()
    request.fail(("a", "b"), ("a",))
    for last in ("b", "b2"):
        assert request.attempt(Wanted()) == Open(("a2", last))
        request.fail(("a2", last), (last,), FULL, FailureKind.WRONG)
    assert request.attempt(Wanted()) == Open(("a2", "b"), queues=True)


def test_a_queue_that_stands_still_is_left_even_for_another_queue():
    request = Request(layers=1)
    assert request.attempt(looks_full=True) == Open(("a",), queues=True)
    for still_seconds, action in ((0.0, None), (5.0, LeaveAttempt())):
        request.now += 10
        assert request.step(InQueue(still_seconds)) == Probe()
        assert request.step(Routed(PipelineOption(request.best(), looks_full=True))) == action


def test_a_full_stage_is_asked_first_after_its_hint_by_a_request_that_may_not_queue():
    request = Request(layers=1)
    del request.offers["a2"]
    request.fail(("a",), error=FULL, failure=FailureKind.WRONG)
    assert request.attempt(Wanted(may_queue=False)).seconds == 3.0
    assert request.step(Wanted(may_queue=False)) == Open(("a",))


@pytest.mark.parametrize(
    ("failure", "seconds"),
    [
        (NoRoute(Refused(code=Code.WAKING)), MAX_ABSENCE_SECONDS),
        (NoRoute(Refused(code=Code.LOADING)), 30.0),
        (NoRoute(NoPeers(), lacks_relay=True), 20.0),
        (NoRoute(PeerLost()), 5.0),
        (NoRoute(NotCovered(), is_new_client=True), 3.0),
        (NoRoute(NotCovered()), 0.0),
        (NoRoute(Refused()), 0.0),
        (NoRoute(OutOfCapacity("")), 0.0),
    ],
)
def test_a_first_lane_retries_only_what_may_pass(failure, seconds):
    request = Request(timeout=30.0, limit=30.0)
    while request.step(Wanted()) and isinstance(action := request.step(failure), Wait):
        request.now += action.seconds + 0.001
    assert (action, request.now) == (Fail(failure.error), pytest.approx(seconds, abs=0.2))


@pytest.mark.parametrize("error", [NotCovered(), NoPeers()])
def test_uncovered_layers_are_waited_for_while_a_known_machine_has_yet_to_load_its_own(error):
    request = Request()
    request.probe("a2", "b", "b2")
    request.health.step(Probed({"a": Sighting(Status.LOADING, range(1), "a", 0.0)}, forgotten=["b", "b2"]), 0.0)
    while request.step(Wanted()) and isinstance(action := request.step(NoRoute(error)), Wait):
        request.now += action.seconds + 0.001
    assert (type(action), request.now) == (Fail, pytest.approx(SETTLE_SECONDS, abs=0.2))


@pytest.mark.parametrize(("claimed", "seconds"), [(0.0, 5.0), (20.0, 40.0), (2**32 / 1000, 96.0)])
def test_a_wake_that_never_ends_delays_a_replicas_answer_by_96_seconds_at_most(claimed, seconds):
    request, replica = Request(layers=1), Routed(PipelineOption(("a2",)))
    request.step(Wanted())
    request.fail(("a",), error=Refused(code=Code.WAKING), failure=FailureKind.BROKEN, wake_seconds=claimed)
    while request.step(Wanted()) and isinstance(action := request.step(replica), Wait):
        request.now += action.seconds + 0.001
    assert (action, request.now) == (Open(("a2",)), pytest.approx(seconds, abs=0.2))


@pytest.mark.parametrize("partner", [Status.WAKING, Status.LOADING, Status.SILENT, Status.WITHDRAWN])
def test_another_pipeline_is_woken_only_if_the_woken_one_has_lost_a_stage(partner):
    request, waking = Request(), Refused(code=Code.WAKING)
    request.step(Wanted())
    request.fail(("a", "b"), ("a",), waking, FailureKind.BROKEN)
    request.health.step(Probed({"b": Sighting(partner, range(1, 2), "b", request.now)}), request.now)
    request.step(Wanted())
    action = request.step(NoRoute(waking, once_awake=("a", "b2")))
    assert isinstance(action, Wait) if partner in (Status.WAKING, Status.LOADING) else action == Open(("a", "b2"))


@pytest.mark.parametrize("status", [Status.SILENT, Status.WITHDRAWN])
def test_a_machine_counts_as_paused_only_while_the_peer_list_says_so(status):
    health, paused = PeerHealth(), record_of(Identity.ephemeral(), machine=MachineInfo(problem="paused"))
    seen = Sighting(Status.SERVING, HOLDING.span, "desk", 0.0)
    health.step(Probed({paused.peer: seen}), 0.0)
    health.step(Listed((), {}, [paused]), 1.0)
    health.step(Probed({paused.peer: seen._replace(status=status, at=1.0)}), 1.0)
    assert not health.awaited(1.0)
    health.step(Listed((), {}, ()), 100.0)
    assert list(health.awaited(100.0)) == [paused.peer]
    assert not health.awaited(MAX_ABSENCE_SECONDS + 2)


def test_a_repair_is_awaited_only_while_peer_lists_confirm_it():
    health, layers = PeerHealth(), HOLDING.num_layers
    repairing = record_of(Identity.ephemeral(), placement=PlacementInfo(next_span=range(layers)))
    health.step(listed := Listed([repairing], {}, [repairing]), 0.0)
    assert health.repair_seconds_left(layers, 0.0) == MAX_ABSENCE_SECONDS
    assert health.repair_seconds_left(layers, SETTLE_SECONDS + 1) == 0
    health.step(listed, SETTLE_SECONDS + 1)
    assert health.repair_seconds_left(layers, SETTLE_SECONDS + 1) > 0


@pytest.mark.parametrize(("error", "expected"), [(None, ("a", "b")), (FULL, ("a", "b2"))])
def test_a_warm_pipeline_is_tried_again_once_if_a_blip_has_ended_within_the_sweep(error, expected):
    request = Request()
    routed = Routed(PipelineOption(("a", "b2")), [PipelineOption(("a", "b"), cached_tokens=2000)])
    request.now += 1
    request.step(FURTHER)
    request.fail(("a", "b"), error=error)
    for silent in (tuple(request.offers), ()):
        request.now += 5
        request.probe(*silent)
    request.step(FURTHER)
    assert request.step(routed).route == expected
    request.fail(("a", "b"), error=error)
    request.step(FURTHER)
    assert request.step(routed).route == ("a", "b2")


def test_a_search_passes_through_its_states_from_a_refusal_to_a_queue_a_wait_and_a_lane():
    request = Request(layers=1)
    del request.offers["a2"]
    refused = LaneFailed(request.witness, 1, ("a",), ("a",), FailureKind.WRONG, FULL, 0.0)
    routed = Routed(PipelineOption(("a",)))
    for event, state in [
        (FURTHER, SearchState.PROBING),
        (routed, SearchState.OPENING),
        (refused, SearchState.OPENING),
        (FURTHER, SearchState.PROBING),
        (routed, SearchState.QUEUED),
        (InQueue(), SearchState.QUEUED),
        (NoRoute(PeerLost()), SearchState.QUEUED),
        (InQueue(has_left=True), SearchState.OPENING),
        (FURTHER, SearchState.PROBING),
        (NoRoute(PeerLost()), SearchState.WAITING),
        (FURTHER, SearchState.PROBING),
        (routed, SearchState.OPENING),
        (LaneFound(), SearchState.IDLE),
    ]:
        request.step(event)
        assert request.search.state is state, event
    request.now = request.budget.deadline
    assert (type(request.step(FURTHER)), request.search.state) == (Fail, SearchState.FAILED)


@pytest.mark.parametrize("winner", ["warm", "cold"])
def test_a_race_lasts_until_the_warm_pipeline_is_back_or_the_cold_one_answers(winner):
    request = Request(layers=1)
    request.probe("a")
    request.now += 100
    request.step(FURTHER)
    race = request.step(Routed(PipelineOption(("a2",), row_seconds=0.01), [PipelineOption(("a",), cached_tokens=2000)])).race
    request.step(LaneFound())
    assert (type(request.step(RaceProgress(race, 100, 1.0))), request.search.state) == (Wait, SearchState.RACING)
    if winner == "warm":
        request.probe()
        assert request.step(RaceProgress(race, 200, 2.0)) == LeaveAttempt()
    else:
        request.step(Answered(("a2",)))
    assert request.search.state is SearchState.IDLE
