"""A conversation with a 70B outlasts absences: the goals of the benchmark `absences`, at a small size."""

import math
from functools import partial

import pytest

from dsd_engine.model.prefix_archive import BLOCK_TOKENS
from testbed.simulation.absences import Absence, cost_absences, live_week, serve_with_volunteers
from testbed.simulation.world import simulate

pytestmark = pytest.mark.faults("simulation")

TOKENS = 12_000
"""More than two of the homes hold. They take 22 s to prefill."""


@pytest.mark.parametrize("spare", ["none", "free", "replica"])
def test_a_day_of_absences_fails_no_turn_and_moves_no_layer(spare):
    week = simulate(partial(live_week, tokens=TOKENS, spare=spare, days=1, calm_seconds=30.0))
    assert week.absences >= 4
    assert ([turn.errors for turn in week.turns if turn.errors], week.moves) == ([], 0)


def test_a_restarted_gateway_finds_every_whole_block_of_its_conversation():
    restarts = [Absence("restart", 0.0, turn_after=0.0)] * 3
    costs = simulate(partial(cost_absences, tokens=TOKENS, spare="replica", absences=restarts))
    assert max(cost.cached_again for cost in costs) < BLOCK_TOKENS


@pytest.mark.parametrize(
    ("spare", "absence"),
    [
        ("replica", Absence("sleep", 20.0)),
        ("replica", Absence("power cut", math.inf)),
        ("free", Absence("power cut", math.inf)),
    ],
    ids=str,
)
def test_an_absence_delays_a_turn_at_most_twice_as_much_as_the_better_choice_would(spare, absence):
    [cost] = simulate(partial(cost_absences, tokens=TOKENS, spare=spare, absences=[absence]))
    assert cost.turn.errors == []
    assert 0.9 < cost.regret <= 2


def test_volunteers_who_come_and_go_answer_every_turn():
    crowd = simulate(partial(serve_with_volunteers, volunteers=8, stay_seconds=450.0, seconds=300.0, agents=2))
    assert crowd.lost_stages > 0
    assert [turn.errors for turn in crowd.turns if turn.errors] == []
