"""The choice of the next attempt to open a lane."""

from types import SimpleNamespace

import pytest

from dsd_client.session.lane_search import Attempt, LaneFailures, LaneSearch
from dsd_core.errors import Code, NotCovered, OutOfCapacity, PeerLost, Refused

pytestmark = pytest.mark.quick

FULL = OutOfCapacity("it is full", retry_after=3.0)


def pipeline(name, has_queue=True):
    return (SimpleNamespace(name=name, description=SimpleNamespace(has_queue=has_queue, sessions_grow=True)),)


def attempt(search, best):
    return search.next_attempt(best, {}, may_queue=True, looks_full=False)


def test_a_suspended_answer_queues_on_its_own_stages_once():
    search = LaneSearch(LaneFailures(suspended_on=pipeline("a")), 0.0)
    assert attempt(search, search.preferred) == Attempt(pipeline("a"), queues=True)
    assert search.preferred == ()


@pytest.mark.parametrize(("routed", "queued"), [("b", "b"), ("dead", "a")])
def test_full_pipelines_are_routed_again_without_blame(routed, queued):
    failures = LaneFailures(refused={("a",): FULL, ("b",): FULL, ("dead",): PeerLost()})
    for name in ("a", "b", "dead"):
        failures.blame(pipeline(name), was_silent=name == "dead")
    search = LaneSearch(failures, 0.0)
    assert attempt(search, pipeline("a")) is None
    assert list(failures.failed) == [("dead",)]
    assert attempt(search, pipeline(routed)) == Attempt(pipeline(queued), queues=True)


def test_a_full_stage_without_a_queue_is_asked_first_after_its_hint():
    old, search = pipeline("a", has_queue=False), LaneSearch(LaneFailures(refused={("a",): FULL}), 0.0)
    with pytest.raises(OutOfCapacity):
        attempt(search, old)
    assert search.pause_of_first_lane(FULL, 0.0, 10.0, 0.0) == 3.0
    assert attempt(search, search.preferred) == Attempt(old, queues=False)


@pytest.mark.parametrize("queued_until", [0.0, 500.0])
@pytest.mark.parametrize(
    ("error", "retries"),
    [(FULL, 3), (PeerLost(), 21), (Refused(code=Code.LOADING), 41), (Refused(), 0), (NotCovered(), 0), (OutOfCapacity(""), 0)],
)
def test_a_first_lane_retries_only_what_may_pass(error, retries, queued_until):
    search, pauses = LaneSearch(LaneFailures(), 0.0), []
    while pause := search.pause_of_first_lane(error, queued_until + sum(pauses), 10.0, queued_until):
        pauses.append(pause)
    assert len(pauses) == retries


def test_a_further_lane_backs_off_up_to_a_limit():
    search = LaneSearch(LaneFailures(), 0.0)
    assert [search.pause_of_further_lane() for _ in range(7)] == [0.1, 0.2, 0.4, 0.8, 1.6, 2.0, 2.0]
