"""When a node that has loaded beside a game reloads, by its readings of the GPU."""

import random

from dsd_core.sizes import GIB
from dsd_node.shortage import MAX_PAUSE_ROUNDS, Reading, Shortage

GAME, FREE = Reading(GIB, is_short=True, gains=False), Reading(10 * GIB, is_short=False, gains=True)


def after(at_plan, *readings):
    shortage = Shortage(at_plan)
    for reading in readings:
        assert shortage.is_worth_watching
        assert not shortage.is_over
        shortage.note(reading)
    return shortage


def test_the_memory_must_stay_free():
    assert not after(GAME, FREE, FREE, GAME, FREE, FREE).is_over
    assert after(GAME, FREE, FREE, GAME, FREE, FREE, FREE).is_over


def test_a_shortage_that_began_after_the_plan_counts_once_a_probe_has_seen_it():
    assert after(None, GAME, FREE, FREE, FREE).is_over


def test_a_span_that_is_worse_than_its_plan_for_another_reason_is_not_reloaded():
    shortage = after(FREE, FREE)
    assert (shortage.is_over, shortage.is_worth_watching) == (False, False)


def test_a_part_of_the_memory_is_enough_if_the_node_gains_from_it():
    assert after(GAME, *[Reading(5 * GIB, is_short=True, gains=True)] * 3).is_over
    assert not after(GAME, *[Reading(5 * GIB, is_short=True, gains=False)] * 9).is_over


def test_memory_that_only_wavers_causes_no_reload_and_ever_fewer_probes():
    seeded = random.Random(1)
    shortage = after(None, *(Reading(4 * GIB + seeded.randrange(GIB), is_short=True, gains=True) for _ in range(200)))
    assert (shortage.is_over, shortage.pause_rounds) == (False, MAX_PAUSE_ROUNDS)


def test_the_probes_back_off_to_ten_minutes_and_hurry_once_the_memory_is_back():
    pauses = [after(GAME, *[GAME] * count).pause_rounds for count in range(1, 9)]
    assert pauses == [10, 20, 40, 80, 160, 320, 600, 600]
    assert after(GAME, *[GAME] * 9, FREE).pause_rounds == 10
