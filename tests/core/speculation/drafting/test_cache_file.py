"""Reading and writing draft cache files, valid and malformed."""

import hashlib

import pytest

from dsd_core.errors import UsageError, VocabularyMismatch
from dsd_core.speculation.drafting.cache_file import CacheFileHeader, from_bytes, to_bytes
from dsd_core.speculation.drafting.successors import Successors
from dsd_core.speculation.ids import TokenId

SIZES = [500, 150_000]


def saved_cache(size: int) -> tuple[Successors, bytes]:
    successors = Successors()
    for token in range(1, 40):
        known = [(TokenId(size - token), -0.25), (TokenId(token), -2.0)]
        successors.learn(TokenId(token - 1), TokenId(size - token), known)
    return successors, to_bytes(successors, CacheFileHeader("ours", size, "a test"))


@pytest.mark.parametrize("size", SIZES)
def test_a_draft_cache_round_trips(size: int) -> None:
    successors, content = saved_cache(size)
    assert list(from_bytes(content, "ours", size, "it")) == list(successors)


def test_a_draft_cache_loads_for_a_differently_padded_vocabulary() -> None:
    successors, content = saved_cache(500)
    assert list(from_bytes(content, "ours", 70_000, "it")) == list(successors)


def test_a_draft_cache_of_another_vocabulary_is_refused() -> None:
    with pytest.raises(VocabularyMismatch, match="different vocabulary"):
        from_bytes(saved_cache(500)[1], "theirs", 500, "it")


def test_a_truncated_draft_cache_is_refused() -> None:
    content = saved_cache(500)[1]
    for length in (0, 1, 40, len(content) // 2, len(content) - 1):
        with pytest.raises(UsageError, match="truncated"):
            from_bytes(content[:length], "ours", 500, "it")


@pytest.mark.parametrize(
    "forged",
    [
        b"[]\n",
        b"{\n",
        b'{"format": "another"}\n',
        b'{"format": "dsd-recall-1", "vocabulary": "ours"}\n',
        b'{"format": "dsd-recall-1", "vocabulary": "ours", "vocab_size": 500}\n' + bytes(15),
        b'{"format": "dsd-recall-1", "vocabulary": "ours", "vocab_size": 500}\n' + b"\xff" * 16,
    ],
)
def test_a_malformed_draft_cache_with_a_valid_checksum_is_refused(forged: bytes) -> None:
    with pytest.raises(UsageError):
        from_bytes(forged + hashlib.sha256(forged).digest(), "ours", 500, "it")
