"""The file format of the draft cache, with which a session can start warm.

    one line of JSON: format, vocabulary, its size, what the cache was built from
    a record for each context: the token before (plus 1; 0 for any), the last one, WIDTH successors and how unlikely each is
    SHA-256 of all that

Nothing is compressed, so the file's size bounds the amount of data loaded.
"""

import hashlib
import json
from dataclasses import dataclass
from typing import Any

import numpy as np

from dsd_core.errors import UsageError, VocabularyMismatch
from dsd_core.speculation.drafting.successors import Successors

FORMAT = "dsd-recall-1"
MAX_DRAFT_CACHE_BYTES = 16 << 20
"""The maximum size of a draft cache file, in bytes."""
WIDTH = 4
"""The number of successors stored per context. Twice as many barely improve the drafts."""
STEPS_PER_NAT = 16.0
"""The quantisation steps per nat of the stored log-probabilities, which take one byte each."""
DIGEST_BYTES = 32
"""The size of a SHA-256 digest, in bytes."""


@dataclass(frozen=True, slots=True)
class CacheFileHeader:
    """The header of a draft cache file: its vocabulary, and the data that it was built from."""

    vocabulary: str
    """A hash of the vocabulary, shared by all models with the same token ids."""
    vocab_size: int
    made_from: str = ""


def to_bytes(successors: Successors, origin: CacheFileHeader) -> bytes:
    header = {
        "format": FORMAT,
        "vocabulary": origin.vocabulary,
        "vocab_size": origin.vocab_size,
        "made_from": origin.made_from,
    }
    records = np.zeros(len(successors), dtype=_record(origin.vocab_size))
    for record, (before, last, known) in zip(records, successors, strict=True):
        record["before"], record["last"] = 0 if before is None else before + 1, last
        for place, (token, log_prob) in enumerate(known[:WIDTH]):
            record["tokens"][place] = token
            record["steps"][place] = min(255, 1 + round(-STEPS_PER_NAT * log_prob))
    content = json.dumps(header).encode() + b"\n" + records.tobytes()
    return content + hashlib.sha256(content).digest()


def from_bytes(content: bytes, vocabulary: str, vocab_size: int, name: str) -> Successors:
    """Parse a draft cache file. Raises VocabularyMismatch for another vocabulary, and UsageError for an invalid file."""
    header, line_end, rest = content[:-DIGEST_BYTES].partition(b"\n")
    if not line_end or hashlib.sha256(content[:-DIGEST_BYTES]).digest() != content[-DIGEST_BYTES:]:
        raise UsageError(f"{name} is not a draft cache file, or is truncated", "make one with the command `remember`")
    fields = _parse_header(header, name)
    if fields.get("vocabulary") != vocabulary:
        raise VocabularyMismatch(
            f"{name} is a draft cache for a different vocabulary", "make one for this model with the command `remember`"
        )
    kind = _record(vocab_size if fields.get("vocab_size") == vocab_size else _size(fields, name))
    if len(rest) % kind.itemsize:
        raise UsageError(f"{name} ends within a record", "make it again with the command `remember`")
    records = np.frombuffer(rest, dtype=kind)
    if records.size and max(records["last"].max(), records["tokens"].max(), records["before"].max()) > vocab_size:
        raise UsageError(f"{name} has tokens outside the vocabulary", "make it again with the command `remember`")
    known = np.cumprod(records["steps"] > 0, axis=1).sum(axis=1)
    log_probs = (1 - records["steps"].astype(np.float32)) / STEPS_PER_NAT
    return Successors.of(records["before"], records["last"], records["tokens"], log_probs, known)


def _parse_header(header: bytes, name: str) -> dict[str, Any]:
    try:
        fields = json.loads(header)
    except ValueError:
        fields = None
    if not isinstance(fields, dict) or fields.get("format") != FORMAT:
        raise UsageError(f"{name} has an unknown draft cache format", "make one with the command `remember`")
    return fields


def _size(fields: dict[str, Any], name: str) -> int:
    """Return the vocabulary size in the file's header, which may differ from the model's because of padding."""
    size = fields.get("vocab_size")
    if not isinstance(size, int) or not 0 < size < 2**32 - 1:
        raise UsageError(f"{name} does not say how large its vocabulary is", "make it again with the command `remember`")
    return size


def _record(vocab_size: int) -> np.dtype[Any]:
    token = "<u2" if vocab_size < 2**16 else "<u4"
    return np.dtype([("before", token), ("last", token), ("tokens", token, (WIDTH,)), ("steps", "u1", (WIDTH,))])
