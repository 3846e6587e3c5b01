"""How long a client believes in an absence, in a stage's layers and in a hang."""

import math
from dataclasses import replace

import pytest

from dsd_client.swarm.failover.health import (
    MAX_AVOIDED_SECONDS,
    Answered,
    FailureKind,
    LaneFailed,
    Listed,
    PeerHealth,
    Probed,
    Sighting,
    Status,
    Witness,
)
from dsd_core.errors import TimedOut
from dsd_core.membership.record import State
from dsd_core.network.identity import Identity
from dsd_core.planning.absence import MAX_ABSENCE_SECONDS
from tests.core.membership.conftest import HOLDING, record_of

DAY = 86_400.0
LAYERS = HOLDING.num_layers
RECORD = record_of(Identity.ephemeral())
DESK = RECORD.peer


def record(span, state=State.SERVING, newer_by=0):
    return replace(RECORD, holding=replace(HOLDING, span=span), state=state, sequence=RECORD.sequence + newer_by)


def probe(health, now, status, span=range(2, LAYERS), first=range(2)):
    """Probe the desk, and a first stage that always serves."""
    sightings = {"first": Sighting(Status.SERVING, first, "first", now), DESK: Sighting(status, span, "desk", now)}
    health.step(Probed(sightings), now)


def departed(at):
    return Listed((), {DESK: Sighting(Status.SILENT, range(2, LAYERS), "desk", at, how="left")}, [record(range(2, LAYERS))])


def after_a_departure():
    health = PeerHealth()
    probe(health, 0.0, Status.SERVING)
    health.step(departed(1.0), 2.0)
    probe(health, 2.0, Status.SILENT)
    return health


@pytest.mark.parametrize(
    ("listed", "awaited"),
    [
        pytest.param(departed(1.0), [False, False], id="the list confirms it"),
        pytest.param(Listed((), {}, ()), [True, False], id="the list omits the machine"),
        pytest.param(None, [True, True], id="there is no list"),
    ],
)
def test_an_unwatched_absence_is_dated_anew_unless_a_list_confirms_it(listed, awaited):
    health, found = after_a_departure(), []
    for now in (DAY, 2 * DAY):
        if listed:
            health.step(listed, now)
        probe(health, now, Status.SILENT)
        found.append(DESK in health.awaited(now))
    assert found == awaited


@pytest.mark.parametrize("is_probed", [True, False], ids=["probed while paused", "only listed as paused"])
def test_a_pause_in_an_old_list_does_not_explain_a_later_silence(is_probed):
    health = PeerHealth()
    probe(health, 0.0, Status.SERVING)
    health.step(departed(1.0), 2.0)
    health.stages[DESK].is_paused = True
    if is_probed:
        probe(health, 2.0, Status.WITHDRAWN)
    probe(health, DAY, Status.SILENT)
    assert health.awaited(DAY)[DESK].text == "desk does not answer"
    assert health.has_lost_list
    health.step(departed(DAY), DAY)
    assert not health.has_lost_list


def test_an_absence_that_was_dated_anew_ends_after_ten_minutes_of_probes_without_a_list():
    health, now = after_a_departure(), DAY
    while probe(health, now, Status.SILENT) or health.awaited(now):
        now += 10
        assert now <= DAY + MAX_ABSENCE_SECONDS
    assert now == DAY + MAX_ABSENCE_SECONDS


def test_a_list_that_comes_late_restores_the_date_of_an_absence():
    health = after_a_departure()
    probe(health, DAY, Status.SILENT)
    health.step(departed(1.0), DAY + 5)
    assert not health.awaited(DAY + 5)


def test_a_swarm_that_never_gives_a_list_has_an_absence_dated_anew_only_once():
    health, found = PeerHealth(), []
    probe(health, 0.0, Status.SERVING)
    for now in (1.0, DAY, 2 * DAY):
        probe(health, now, Status.SILENT)
        found.append(DESK in health.awaited(now))
    assert found == [True, True, False]


@pytest.mark.parametrize(("state", "start"), [(State.SERVING, 1), (State.DRAINING, 1), (State.JOINING, 2)])
def test_a_newer_record_moves_a_stage_unless_it_is_still_loading(state, start):
    health, moved = PeerHealth(), record(range(1, LAYERS), state, newer_by=1)
    probe(health, 0.0, Status.SERVING)
    health.step(Listed([moved], {}, [moved]), 100.0)
    probe(health, 100.0, Status.SILENT)
    assert health.stages[DESK].span == range(start, LAYERS)


def test_a_list_that_lags_behind_a_probe_does_not_move_a_stage_back():
    health, old = PeerHealth(), record(range(2, LAYERS))
    probe(health, 0.0, Status.SERVING)
    health.step(Listed([old], {}, [old]), 1.0)
    probe(health, 2.0, Status.SERVING, span=range(1, LAYERS))
    health.step(Listed([old], {}, [old]), 3.0)
    assert health.stages[DESK].span == range(1, LAYERS)


@pytest.mark.parametrize("is_listed", [False, True])
def test_an_absent_stage_may_have_moved_with_its_neighbour_unless_a_list_says_otherwise(is_listed):
    health = PeerHealth()
    probe(health, 0.0, Status.SERVING)
    health.step(departed(99.0) if is_listed else Listed((), {}, ()), 100.0)
    probe(health, 100.0, Status.SILENT, first=range(1))
    assert bool(health.needed(LAYERS, (), 100.0)) != is_listed


def meet_hang(health, now):
    failed = LaneFailed(Witness(), 1, ("a", "b"), ("b",), FailureKind.BLOCKED, TimedOut("b hangs"), now, is_admitted=True)
    health.step(failed, now)


@pytest.mark.parametrize(("interval", "most"), [(5, 8), (70, 7), (900, 4)])
def test_a_lasting_hang_delays_only_a_few_requests_in_two_hours(interval, most):
    health, delayed = PeerHealth(), 0
    for now in range(0, 7200, interval):
        health.step(Probed({}), now)
        if not health.hung("", now):
            meet_hang(health, now)
            delayed += 1
    assert 7200 / (MAX_AVOIDED_SECONDS + interval) <= delayed <= most + 1


@pytest.mark.parametrize(
    ("times", "token_at", "seconds"),
    [
        pytest.param([0] * 8, math.inf, 60, id="concurrent requests"),
        pytest.param([0, 100], math.inf, 200, id="a recurrence"),
        pytest.param([0, 100], 50, 60, id="a token in between"),
        pytest.param([0, 1500], math.inf, MAX_AVOIDED_SECONDS, id="the limit"),
        pytest.param([0, DAY], math.inf, 60, id="the next day"),
    ],
)
def test_a_hang_is_avoided_for_twice_as_long_as_it_has_lasted(times, token_at, seconds):
    health = PeerHealth()
    for now in times:
        if now > token_at:
            health.step(Answered(("a", "b")), token_at)
        meet_hang(health, now)
    assert [bool(health.hung("", times[-1] + seconds + error)) for error in (-1, 1)] == [True, False]
