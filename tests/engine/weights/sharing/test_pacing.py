"""Pacing on a simulated link with one request at a time."""

import random

import pytest

from dsd_engine.weights.sharing.hash_list import CHUNK_BYTES
from dsd_engine.weights.sharing.pacing import BUSY_DELAY_SECONDS, BUSY_SHARE, IDLE_DELAY_SECONDS, MIN_REQUEST_BYTES, Pace


def steady_state(pace, megabits, round_trip, *, is_busy, requests=30):
    """Return the seconds for which the last request occupied the link, and their share of the time."""
    pace.note_round_trip(round_trip)
    for _ in range(requests):
        on_link = pace.request_bytes * 8 / (megabits * 1e6)
        pause = pace.note_reply(pace.request_bytes, round_trip + on_link, is_busy=is_busy)
    return on_link, on_link / (round_trip + on_link + pause)


@pytest.mark.parametrize("megabits", [10, 20, 100, 1000])
@pytest.mark.parametrize("round_trip", [0.001, 0.03])
def test_a_busy_link_stays_mostly_free(megabits, round_trip):
    pace = Pace()
    idle, _ = steady_state(pace, megabits, round_trip, is_busy=False)
    assert idle == pytest.approx(min(IDLE_DELAY_SECONDS, CHUNK_BYTES * 8 / (megabits * 1e6)), rel=0.01)
    busy, share = steady_state(pace, megabits, round_trip, is_busy=True, requests=2)
    assert busy <= BUSY_DELAY_SECONDS * 1.01
    assert share == pytest.approx(BUSY_SHARE, rel=0.01)


def test_a_small_tensor_does_not_shrink_the_requests():
    pace = Pace()
    steady_state(pace, 1000, 0.001, is_busy=False)
    pace.note_reply(256, 0.0011, is_busy=False)
    assert pace.request_bytes == CHUNK_BYTES


def with_busy_machines(megabits, round_trip):
    """Return the bytes per second and the longest time on the link, if two of three replies are held up by 5 to 40 ms."""
    pace, chance, sent, elapsed, longest = Pace(), random.Random(0), 0, 0.0, 0.0
    pace.note_round_trip(round_trip)
    for number in range(500):
        nbytes = pace.request_bytes
        on_link = nbytes * 8 / (megabits * 1e6)
        seconds = round_trip + on_link + (chance.uniform(0.005, 0.04) if chance.random() < 2 / 3 else 0.0)
        elapsed += seconds + pace.note_reply(nbytes, seconds, is_busy=True)
        sent, longest = sent + nbytes, max(longest, on_link if number > 5 else 0.0)
    return sent / elapsed, longest


@pytest.mark.parametrize("megabits", [20, 100, 1000])
def test_busy_machines_do_not_slow_a_download_on_a_lan_below_its_share(megabits):
    rate, longest = with_busy_machines(megabits, 0.001)
    assert 0.8 * BUSY_SHARE < rate * 8 / (megabits * 1e6) <= 1.01 * BUSY_SHARE
    assert longest <= 1.01 * BUSY_DELAY_SECONDS


def test_a_download_through_an_uplink_yields_to_a_single_delay():
    pace = Pace()
    steady_state(pace, 20, 0.05, is_busy=True)
    assert pace.note_reply(pace.request_bytes, 0.05 + 0.1, is_busy=True) == pytest.approx(0.1 / BUSY_SHARE - 0.15)
    assert pace.request_bytes == MIN_REQUEST_BYTES
