"""The ranges of a vocabulary, and a session's choice among them."""

import random

import pytest

from dsd_core.speculation.drafting.vocabulary_ranges import (
    ALIGNMENT,
    PRIOR_SAVING,
    RECENT_TOKENS,
    ProductShare,
    RangeChoice,
    TokenRange,
    ranges_for,
)

QWEN35 = ranges_for(248_320, range(248_044, 248_077))
ENGLISH, CHINESE, RUSSIAN, CONTROL = 500, 120_000, 240_000, 248_050


def choice_after(tokens, product_share=PRIOR_SAVING):
    choice = RangeChoice(QWEN35)
    choice.see(tokens)
    return choice.best(product_share)


@pytest.mark.parametrize("seed", range(50))
def test_ranges_are_nested_and_aligned_and_keep_every_control_token(seed):
    chance = random.Random(seed)
    size = chance.choice([300, 100_000, chance.randrange(100_000, 300_000), chance.randrange(100_000, 300_000)])
    controls = [chance.choice([chance.randrange(200), size - chance.randrange(1, 300)]) for _ in range(chance.randrange(5))]
    if chance.random() < 0.3:
        controls.append(chance.randrange(size))
    ranges = ranges_for(size, controls)
    assert list(ranges) == sorted(ranges)
    for each in ranges:
        assert each.size == sum(map(len, each.parts)) < size
        assert each.stop <= each.tail
        assert not any(part.start % ALIGNMENT for part in each.parts)
        assert all(any(token in part for part in each.parts) for token in controls)


def test_a_small_vocabulary_stays_whole():
    assert ranges_for(49_152, [0, 1, 2]) == ()
    assert RangeChoice(()).best(0.5) is None


@pytest.mark.parametrize(
    ("tokens", "expected"),
    [
        ([ENGLISH, CONTROL], TokenRange(98_304, 247_808, 248_320)),
        ([ENGLISH] * 127 + [RUSSIAN], QWEN35[0]),
        ([ENGLISH, CHINESE], QWEN35[1]),
        ([ENGLISH, RUSSIAN], None),
    ],
)
def test_a_session_takes_the_narrowest_range_that_it_seldom_leaves(tokens, expected):
    assert choice_after(tokens * RECENT_TOKENS) == expected


def test_a_change_of_language_widens_the_range_soon_and_is_forgotten_later():
    english = [ENGLISH] * RECENT_TOKENS
    assert choice_after(english + [RUSSIAN] * 2) is None
    assert choice_after([RUSSIAN] * 1000 + english[:100]) is None
    assert choice_after([RUSSIAN] * 1000 + english) == QWEN35[0]


def test_a_head_that_takes_little_of_a_round_risks_fewer_misses():
    shares = []
    for round_seconds in (0.09, 0.9):
        share = ProductShare()
        for _ in range(100):
            share.add(0.01, round_seconds, QWEN35[0])
        shares.append(share.value)
    assert shares[0] == pytest.approx(PRIOR_SAVING, rel=0.1)
    assert [choice_after([RUSSIAN] * 2 + [ENGLISH] * 126, share) for share in shares] == [QWEN35[0], None]
