"""How texts are compared with what was read before."""

import random

import numpy as np
import pytest

from dsd_core.decoding.prefix_hashes import BLOCK, HashedTokens, PrefixHashes


def read(tokens: list[int]) -> HashedTokens:
    return HashedTokens(np.array(tokens, dtype=np.int64))


def test_what_is_shared_is_never_more_than_true_and_less_by_a_block_at_most() -> None:
    chance = random.Random(7)
    for _ in range(300):
        one = [chance.randrange(5) for _ in range(chance.randrange(300))]
        other = one[: chance.randrange(len(one) + 1)] + [chance.randrange(5) for _ in range(chance.randrange(100))]
        true = next((place for place, (a, b) in enumerate(zip(one, other, strict=False)) if a != b), min(len(one), len(other)))
        told = read(one).match_length(PrefixHashes.of(other))
        assert true - BLOCK < told <= true


@pytest.mark.parametrize("length", [0, 1, 63, 64, 65, 127, 128, 200])
def test_a_text_that_was_read_whole_is_known_to_the_last_token(length: int) -> None:
    text = list(range(200))
    assert read(text).match_length(PrefixHashes.of(text[:length])) == length
    assert len(PrefixHashes.of(text[:length])) == length


def test_a_hash_covers_all_before_it() -> None:
    """The second blocks are the same, the first are not."""
    one, other = [1] * BLOCK + [3] * BLOCK, [2] * BLOCK + [3] * BLOCK
    assert read(one).match_length(PrefixHashes.of(other)) == 0


def test_one_text_may_go_on_from_another() -> None:
    assert read([1, 2, 3]).starts_with(read([1, 2]))
    assert read([1, 2]).starts_with(read([1, 2]))
    assert not read([1, 2]).starts_with(read([1, 2, 3]))
    assert not read([1, 2, 3]).starts_with(read([1, 3]))
