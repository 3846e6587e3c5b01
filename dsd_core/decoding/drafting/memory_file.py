"""What a target thought could follow, as bytes: for a session to begin with.

    one line of JSON: format, vocabulary, its size, what the memory was made from
    a record for each context: the token before (plus 1; 0 for any), the last one, WIDTH successors and how unlikely each is
    SHA-256 of all that

Nothing is compressed: a memory is no larger than its file.
"""

import hashlib
import json
from dataclasses import dataclass
from typing import Any

import numpy as np

from dsd_core.decoding.drafting.successors import Successors
from dsd_core.errors import UsageError, VocabularyMismatch

FORMAT = "dsd-recall-1"
MOST_BYTES = 16 << 20
"""The largest file that is read, in bytes."""
WIDTH = 4
"""Successors of a context that are kept. With twice as many drafts are hardly better."""
STEPS_PER_NAT = 16.0
"""The resolution of log-probabilities, which are kept in a byte each."""
DIGEST_BYTES = 32
"""Bytes of a SHA-256."""


@dataclass(frozen=True, slots=True)
class Origin:
    """Whose tokens a memory speaks of, and how it came about."""

    vocabulary: str
    """A hash that all models share which number their tokens alike."""
    vocab_size: int
    made_from: str = ""


def to_bytes(successors: Successors, origin: Origin) -> bytes:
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
    """Raises VocabularyMismatch for a memory of other tokens, UsageError for what is none, or not whole."""
    header, line_end, rest = content[:-DIGEST_BYTES].partition(b"\n")
    if not line_end or hashlib.sha256(content[:-DIGEST_BYTES]).digest() != content[-DIGEST_BYTES:]:
        raise UsageError(f"{name} is no memory, or not whole; make one with `dsd-client remember`")
    said = _said(header, name)
    if said.get("vocabulary") != vocabulary:
        raise VocabularyMismatch(
            f"{name} remembers a model that numbers its tokens otherwise; make one for this model with `dsd-client remember`"
        )
    kind = _record(vocab_size if said.get("vocab_size") == vocab_size else _size(said, name))
    if len(rest) % kind.itemsize:
        raise UsageError(f"{name} ends within a record; make it again with `dsd-client remember`")
    records = np.frombuffer(rest, dtype=kind)
    if records.size and max(records["last"].max(), records["tokens"].max(), records["before"].max()) > vocab_size:
        raise UsageError(f"{name} has tokens outside the vocabulary; make it again with `dsd-client remember`")
    known = np.cumprod(records["steps"] > 0, axis=1).sum(axis=1)
    log_probs = (1 - records["steps"].astype(np.float32)) / STEPS_PER_NAT
    return Successors.of(records["before"], records["last"], records["tokens"], log_probs, known)


def _said(header: bytes, name: str) -> dict[str, Any]:
    try:
        said = json.loads(header)
    except ValueError:
        said = None
    if not isinstance(said, dict) or said.get("format") != FORMAT:
        raise UsageError(f"{name} is no memory of this program's; make one with `dsd-client remember`")
    return said


def _size(said: dict[str, Any], name: str) -> int:
    """Of the vocabulary as it was: models pad theirs differently."""
    size = said.get("vocab_size")
    if not isinstance(size, int) or not 0 < size < 2**32 - 1:
        raise UsageError(f"{name} does not say how large its vocabulary is; make it again with `dsd-client remember`")
    return size


def _record(vocab_size: int) -> np.dtype[Any]:
    token = "<u2" if vocab_size < 2**16 else "<u4"
    return np.dtype([("before", token), ("last", token), ("tokens", token, (WIDTH,)), ("steps", "u1", (WIDTH,))])
