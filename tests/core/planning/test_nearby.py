"""Nearness from measured round trips, and the two halves of a sample."""

from dataclasses import replace

import pytest

from dsd_core.address import Address
from dsd_core.planning.partition.disjoint import DisjointPipelines
from dsd_core.planning.partition.members import members_of
from dsd_core.planning.partition.sample import AUDIT_PIPELINES, WHOLE_LIST, sample_halves, sample_pipelines
from dsd_core.planning.routes.nearby import choose_landmarks, plausible_round_trips, records_near
from testbed.large_swarm import HOLDING, signed_records


def measuring(record, others, seconds=0.02):
    return replace(record, round_trips={other.handle: seconds for other in others})


@pytest.fixture(scope="module")
def records():
    """Two continents of 48 nodes. Each node has measured the first eight of its own."""
    listed = [signed.record for signed in signed_records(96, Address("127.0.0.1", 1))]
    return [measuring(record, listed[:8] if number < 48 else listed[48:56]) for number, record in enumerate(listed)]


@pytest.mark.parametrize(
    ("round_trips", "landmarks"),
    [
        ({}, ""),
        ({"a": 0.04, "b": 0.02, "c": 0.11}, "ba"),
        ({"a": 0.64, "b": 0.62, "c": 0.71}, "ba"),
        (dict.fromkeys("abcdef", 0.02), "abcd"),
    ],
)
def test_landmarks_are_the_nearest_few_however_slow_the_own_link_is(round_trips, landmarks):
    assert choose_landmarks(round_trips) == list(landmarks)


def test_one_landmark_finds_its_whole_continent_and_ignores_far_measurements(records):
    far = measuring(records[-1], records[:8], seconds=0.1)
    assert records_near([*records[:-1], far], {records[20].handle}) == records[:48]


def test_a_liar_brings_in_only_itself(records):
    liar = measuring(records[48], [*records[:8], *records[49:56]], seconds=0.0)
    assert records_near([*records[:48], liar, *records[49:]], {records[20].handle}) == [*records[:48], liar]


def test_a_stated_round_trip_is_at_least_the_difference_of_the_measured_ones():
    own = {"near": 0.02, "also near": 0.03, "far": 0.22}
    found = plausible_round_trips({("far", "near"): 0.001, ("near", "also near"): 0.04}, own)
    assert found == pytest.approx({("far", "near"): 0.2, ("near", "also near"): 0.04})


@pytest.mark.parametrize("key", "abc")
def test_half_of_a_sample_is_from_the_usual_one_and_the_rest_is_near_or_wanted(records, key):
    wanted = records[-1]
    drawn, nearby = sample_halves(records, WHOLE_LIST, key, {wanted.handle}, {records[0].handle})
    usual = sample_pipelines(records, WHOLE_LIST, key)
    assert len(drawn) == WHOLE_LIST // 2
    assert all(record in usual and record not in nearby for record in drawn)
    assert all(record in [*records[:48], wanted] for record in nearby)
    assert wanted in [*drawn, *nearby]
    assert sum(record in records[:48] for record in (*drawn, *nearby)) >= WHOLE_LIST // 2


def test_the_drawn_part_grows_until_long_pipelines_suffice_for_audits(records):
    spans = [range(start, start + 5) for start in range(0, HOLDING.num_layers, 5)]
    long = [replace(each, holding=replace(HOLDING, span=spans[number % len(spans)])) for number, each in enumerate(records)]
    drawn, nearby = sample_halves(long, WHOLE_LIST, "key", set(), {records[0].handle})
    assert len(DisjointPipelines.of(members_of(drawn), HOLDING.num_layers).pipelines) == AUDIT_PIPELINES
    assert nearby


def test_a_small_swarm_is_listed_whole(records):
    small = records[:WHOLE_LIST]
    assert sample_halves(small, WHOLE_LIST, "key", set(), {small[0].handle}) == (small, [])
