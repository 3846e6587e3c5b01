"""Matching a prompt against a cached prefix by block hashes."""

import random

import numpy as np
import pytest

from dsd_core.errors import ProtocolError
from dsd_core.speculation.prefix_hashes import BLOCK, MAX_BOUNDARIES, HashedTokens, PrefixHashes
from dsd_core.speculation.prefix_tree import HashedPrefixTree
from dsd_core.wire.codec import prefix_from_wire, prefix_to_wire


def read(tokens: list[int]) -> HashedTokens:
    return HashedTokens(np.array(tokens, dtype=np.int64))


def test_the_match_is_never_too_long_and_at_most_a_block_too_short() -> None:
    chance = random.Random(7)
    for _ in range(300):
        one = [chance.randrange(5) for _ in range(chance.randrange(300))]
        other = one[: chance.randrange(len(one) + 1)] + [chance.randrange(5) for _ in range(chance.randrange(100))]
        true = next((place for place, (a, b) in enumerate(zip(one, other, strict=False)) if a != b), min(len(one), len(other)))
        told = read(one).match_length(PrefixHashes.of(other))
        assert true - BLOCK < told <= true


@pytest.mark.parametrize("length", [0, 1, 63, 64, 65, 127, 128, 200])
def test_a_fully_cached_prompt_matches_to_the_last_token(length: int) -> None:
    text = list(range(200))
    assert read(text).match_length(PrefixHashes.of(text[:length])) == length
    assert len(PrefixHashes.of(text[:length])) == length


@pytest.mark.parametrize(("shared", "matched"), [(63, 0), (64, 64), (90, 90), (100, 100), (120, 100), (130, 128), (210, 210)])
def test_a_match_can_end_anywhere_in_a_block_up_to_a_boundary(shared: int, matched: int) -> None:
    text = list(range(250))
    hashes = prefix_from_wire(prefix_to_wire([*text[:shared], *[999] * 300], is_expected=False, boundaries=[100, 0, 220, 9999]))
    tree = HashedPrefixTree()
    tree.add_text("cached", read(text))
    assert read(text).match_length(hashes) == max([0, *(length for length, _ in tree.matches_hashes(hashes))]) == matched
    assert read(text).match_length(hashes.truncated(matched)) == len(hashes.truncated(matched)) == matched


def test_a_stage_reads_only_a_few_short_partial_blocks() -> None:
    message = prefix_to_wire(range(2000), is_expected=False, boundaries=range(10, 2000, BLOCK))
    assert len(prefix_from_wire(message).partial_blocks) == MAX_BOUNDARIES
    message.partial_blocks[0].tokens.extend(range(BLOCK))
    with pytest.raises(ProtocolError, match="the rest is shorter"):
        prefix_from_wire(message)


def test_equal_blocks_after_different_prefixes_do_not_match() -> None:
    one, other = [1] * BLOCK + [3] * BLOCK, [2] * BLOCK + [3] * BLOCK
    assert read(one).match_length(PrefixHashes.of(other)) == 0


def test_starts_with_is_true_only_for_a_prefix() -> None:
    assert read([1, 2, 3]).starts_with(read([1, 2]))
    assert read([1, 2]).starts_with(read([1, 2]))
    assert not read([1, 2]).starts_with(read([1, 2, 3]))
    assert not read([1, 2, 3]).starts_with(read([1, 3]))


def test_tokens_that_continue_earlier_ones_hash_only_their_new_blocks():
    tokens = np.arange(10 * BLOCK + 5)
    earlier, whole = HashedTokens(tokens[: 3 * BLOCK + 9]), HashedTokens(tokens)
    continued = HashedTokens(tokens, earlier)
    assert continued.blocks == whole.blocks
    assert continued.blocks[2] is earlier.blocks[2]
    for other in (HashedTokens(tokens + 1), HashedTokens(np.arange(20 * BLOCK))):
        assert HashedTokens(tokens, other).blocks == whole.blocks
