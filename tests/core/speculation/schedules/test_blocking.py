"""Blocking speculation with an adaptive draft length."""

from statistics import mean

import pytest

from dsd_core.speculation.events import Draft
from dsd_core.speculation.schedules.blocking import PROBE_AFTER, BlockingPolicy
from dsd_core.speculation.schedules.estimates import Estimates
from testbed.emulation.virtual_time import Acceptance, Cell, World, acceptance, best_blocking, plain

FAR, NEAR = Cell(4, 10, 2, 5, 0.25), Cell(1, 0, 1.3, 6, 0.15)


class Watched(World):
    """Knows how many tokens were there when the drafter was asked, and for how many more."""

    def _draft(self, draft: Draft) -> None:
        self.asked = [*getattr(self, "asked", []), (len(self.committed_at), draft.steps)]
        super()._draft(draft)


def answered(cell: Cell, text: Acceptance, tokens: int, max_rows: int = 64) -> tuple[float, list[tuple[int, int]]]:
    """Milliseconds a token, and what the drafter was asked."""
    world = Watched(BlockingPolicy(max_rows=max_rows), cell, text)
    return world.run(tokens).milliseconds, world.asked


def part(whole: Acceptance, begin: int, end: int) -> Acceptance:
    return Acceptance(whole.ranks[begin:end], whole.beliefs[begin:end], whole.beliefs_off_the_path)


@pytest.mark.faults("core")
@pytest.mark.parametrize("p", [0.6, 0.75, 0.9])
@pytest.mark.parametrize("cell", [Cell(1, 10, 2, 5, 0.25), FAR, NEAR, Cell(4, 0.2, 1.3, 2.5, 0.1)])
def test_an_adaptive_length_beats_every_fixed_one(cell: Cell, p: float) -> None:
    """An adaptive length can stop drafting as soon as the drafter is unsure."""
    ratios = []
    for begin in range(0, 1900, 190):
        text = part(acceptance(p), begin, begin + 191)
        ratios.append(answered(cell, text, 190)[0] / best_blocking(cell, text)[0])
    assert mean(ratios) <= 0.99


def test_a_useless_drafter_is_dropped_but_probed() -> None:
    wrong = Acceptance([0] * 800, [0.5] * 800, [0.5] * 800)
    milliseconds, asked = answered(NEAR, wrong, 790)
    assert milliseconds <= 1.03 * plain(NEAR)
    lately = [(place, steps) for place, steps in asked if place > 200]
    assert {steps for _, steps in lately} == {1}
    assert len(lately) == pytest.approx(2 * 590 / PROBE_AFTER, abs=2), "one request to catch up, and one that is timed"


def test_a_drafter_that_has_become_useful_is_used_again() -> None:
    ranks = [0] * 300 + [1] * 1500
    _, asked = answered(FAR, Acceptance(ranks, [0.9] * len(ranks), [0.9]), len(ranks) - 5)
    assert asked[-2][1] >= 8


@pytest.mark.parametrize("draft", [50, 500])
def test_a_drafter_slower_than_the_target_is_not_awaited(draft: float) -> None:
    slow = Cell(1, 1, draft, 10, 0.25)
    assert answered(slow, acceptance(0.8), 600)[0] <= 1.005 * plain(slow)


def test_an_idle_drafter_is_probed_across_short_requests() -> None:
    learnt, times = Estimates(), []
    for answer in range(8):
        text = Acceptance([answer >= 2] * 50, [0.9] * 50, [0.9])
        times.append(World(BlockingPolicy(estimates=learnt), NEAR, text).run(48).milliseconds)
    assert times[-1] < 0.5 * plain(NEAR)


def test_runs_start_short_and_stay_within_max_rows() -> None:
    always = Acceptance([1] * 200, [0.99] * 200, [0.99])
    assert answered(FAR, always, 190)[1][0] == (0, 4)
    assert max(steps for _, steps in answered(FAR, always, 190, max_rows=7)[1]) == 6
