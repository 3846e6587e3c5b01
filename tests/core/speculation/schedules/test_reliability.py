import random

import pytest

from dsd_core.speculation.events import DraftKind
from dsd_core.speculation.schedules.reliability import Reliability
from dsd_core.speculation.tree import TreeToken

RIGHT, WRONG = 1, 2


def draft(confidence, rank=0, kind=DraftKind.MODEL):
    return TreeToken(1, 0, RIGHT, 0, rank, confidence, kind)


def judged(*records, trials=600):
    """Judge each (draft, probability that it is right) so many times."""
    reliability, chance = Reliability(), random.Random(1)
    for _ in range(trials):
        for candidate, truth in records:
            reliability.judge([candidate], RIGHT if chance.random() < truth else WRONG)
    return reliability


def test_an_uncalibrated_drafters_confidence_is_used_as_is():
    assert [Reliability().belief(draft(0.62, rank)) for rank in range(3)] == pytest.approx([0.62] * 3)


@pytest.mark.parametrize(("confidence", "truth"), [(0.9, 0.6), (0.3, 0.5), (0.97, 0.99), (1.0, 0.0)])
def test_calibrated_confidence_and_acceptance_rate_approach_the_hit_rate(confidence, truth):
    reliability = judged((draft(confidence), truth))
    assert reliability.belief(draft(confidence)) == pytest.approx(truth, abs=0.07)
    assert reliability.first_candidates.value == pytest.approx(truth, abs=0.07)


def test_ranks_and_sources_are_calibrated_separately():
    records = (draft(0.5), 0.7), (draft(0.5, rank=1), 0.14), (draft(0.5, kind=DraftKind.HEAD), 0.3)
    reliability = judged(*records)
    for candidate, truth in records:
        assert reliability.belief(candidate) == pytest.approx(truth, abs=0.1)


def test_no_draft_is_certain_or_impossible():
    assert 0 < Reliability().belief(draft(0.0)) < judged((draft(1.0), 1.0)).belief(draft(1.0)) < 1


def test_old_misses_are_forgotten():
    reliability = judged((draft(0.9), 0.0))
    for _ in range(1000):
        reliability.judge([draft(0.9)], RIGHT)
    assert reliability.belief(draft(0.9)) > 0.9
