"""Estimates of the round-trip time to each peer."""

from dsd_core.planning.routes.round_trips import RTT_SAMPLES, RoundTrips


def measured(*seconds: float) -> float:
    trips = RoundTrips[str]()
    for one in seconds:
        trips.add("peer", one)
    return trips.seconds()["peer"]


def test_the_estimate_is_the_minimum_of_the_recent_samples() -> None:
    assert measured(0.5, 0.02, 0.3) == 0.02


def test_the_estimate_rises_once_old_samples_leave_the_window() -> None:
    assert measured(0.02, *[0.1] * RTT_SAMPLES) == 0.1


def test_a_peer_that_never_answered_is_not_listed() -> None:
    assert RoundTrips[str]().seconds() == {}


def test_a_peer_can_be_forgotten() -> None:
    trips = RoundTrips[str]()
    trips.add("peer", 0.1)
    trips.forget("peer")
    trips.forget("stranger")
    assert trips.seconds() == {}
