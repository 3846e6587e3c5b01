"""Relaxed acceptance continues while it saves round trips, and stops if the text that follows costs more of them."""

from random import Random

import pytest

from dsd_core.speculation.acceptance.gain import REACH, Gain


def misses(usual: float, behind: float, *, seed: int, forgives: bool, tokens: int = 1000) -> tuple[int, int]:
    """Round trips that a text took, and drafts that were forgiven: one miss of ten may be, and changes what `REACH` tokens
    behind it are like."""
    chance, gain, since, missed, forgiven = Random(seed), Gain(), REACH, 0, 0
    for _ in range(tokens):
        misses = chance.random() < (behind if since < REACH else usual)
        stands = misses and chance.random() < 0.1 and forgives and gain.pays
        gain.committed(forgiven=stands, missed=misses and not stands)
        since = 0 if stands else since + 1
        missed += misses and not stands
        forgiven += stands
    return missed, forgiven


def share(usual: float, behind: float) -> float:
    """Return the mean share of an exact text's round trips that are taken where drafts may be forgiven."""
    lax, exact = (sum(misses(usual, behind, seed=seed, forgives=how)[0] for seed in range(100)) for how in (True, False))
    return lax / exact


@pytest.mark.parametrize("usual", [0.2, 0.6])
def test_relaxed_acceptance_continues_while_it_saves_round_trips(usual: float) -> None:
    assert share(usual, usual) < 0.94


@pytest.mark.parametrize(("usual", "behind"), [(0.6, 0.7), (0.6, 0.9), (0.3, 0.4), (0.3, 0.6)])
def test_relaxed_acceptance_that_causes_more_misses_costs_at_most_about_3_percent(usual: float, behind: float) -> None:
    assert share(usual, behind) < 1 / 0.97


def test_misses_without_relaxed_tokens_never_disable_relaxed_acceptance() -> None:
    gain = Gain()
    for _ in range(500):
        gain.committed(forgiven=False, missed=True)
    assert gain.pays
