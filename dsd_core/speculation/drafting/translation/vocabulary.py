"""A vocabulary as bytes, which is what two tokenizers have in common."""

import re
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping
from itertools import pairwise
from typing import Any
from zlib import crc32

import numpy as np
from numpy.typing import NDArray

from dsd_core.speculation.ids import TokenId

_PRINTABLE = (*range(0x21, 0x7F), *range(0xA1, 0xAD), *range(0xAE, 0x100))
BYTE_OF = {chr(byte): byte for byte in _PRINTABLE}
"""The byte that each character of a byte-level BPE token's name stands for."""
BYTE_OF |= {chr(0x100 + place): byte for place, byte in enumerate(sorted({*range(0x100)} - {*_PRINTABLE}))}
BYTE_FALLBACK = re.compile("<0x([0-9A-F]{2})>")
"""The name of a SentencePiece token for one byte of a character that has no token."""

HASH_SLOTS = 1 << 20
"""The size of the hash table. With 250,000 tokens, one slot in 40 is shared."""
EMPTY, SHARED = -1, -2
"""The values of a slot without a token, and of one with several, which a binary search then tells apart."""

_TO_LATIN_1 = [BYTE_OF.get(chr(code), code) for code in range(0x200)]
"""A table for `str.translate`, which is faster with a list than with a dictionary."""
_CHARACTER = re.compile(rb"[\xc0-\xff][\x80-\xbf]{0,3}|.", re.DOTALL)


class ByteVocabulary:
    """The bytes of each token, searchable by prefix. It is four arrays, which a worker process can be sent.

    A dictionary of 250,000 tokens would take five times the memory.
    """

    def __init__(self, data: NDArray[Any], starts: NDArray[Any], order: NDArray[Any], slots: NDArray[Any]) -> None:
        """Token i is `data[starts[i]:starts[i + 1]]`. `order` has the ids sorted by those bytes, and `slots` by their hash."""
        self._data = data.tobytes()
        self._starts, self._order, self._slots = starts.data, order.data, slots.data
        self.arrays = np.frombuffer(self._data, np.uint8), starts, order, slots

    @classmethod
    def of(cls, vocabulary: Mapping[str, int], size: int = 1 << 31) -> "ByteVocabulary":
        """Build it from a tokenizer's names and ids. Ids from `size` on, which have no logits, are left out."""
        texts = [b""] * min(size, max(vocabulary.values(), default=0) + 1)
        for token, text in zip(vocabulary.values(), bytes_of(vocabulary, vocabulary), strict=True):
            if token < size:
                texts[token] = text
        data = bytearray()
        for text in texts:  # `join` would take 80 bytes for each.
            data += text
        starts = np.cumsum([0, *map(len, texts)], dtype=np.uint32)
        order = np.array(sorted(range(len(texts)), key=texts.__getitem__), np.uint32)
        hashes, ids = np.fromiter(map(crc32, texts), np.uint32, len(texts)) % HASH_SLOTS, np.arange(len(texts), dtype=np.int32)
        slots = np.full(HASH_SLOTS, EMPTY, np.int32)
        slots[hashes] = ids
        slots[hashes[slots[hashes] != ids]] = SHARED
        return cls(np.frombuffer(data, np.uint8), starts, order, slots)

    def __len__(self) -> int:
        return len(self._order)

    def text(self, token: int) -> bytes:
        """Return a token's bytes, of which padding has none."""
        return self._data[self._starts[token] : self._starts[token + 1]] if token < len(self._order) else b""

    def find(self, text: bytes) -> TokenId | None:
        """Return the token with these bytes. Of two, it is the later one, and so never SentencePiece's byte fallback."""
        if not text or (token := self._slots[crc32(text) % HASH_SLOTS]) == EMPTY:
            return None
        if token == SHARED:
            token = self._order[bisect_right(self._order, text, key=self.text) - 1]
        return TokenId(token) if self.text(token) == text else None

    def longest_prefix(self, text: bytes, longer_than: int = 0) -> TokenId | None:
        """Return the longest token with which `text` begins, if it is `longer_than` so many bytes."""
        for length in range(len(text), longer_than, -1):
            if (token := self.find(text[:length])) is not None:
                return token
        return None

    def extensions(self, text: bytes) -> NDArray[np.uint32]:
        """Return the ids of the longer tokens that begin with `text`."""
        start = bisect_right(self._order, text, key=self.text)
        return self.arrays[2][start : bisect_left(self._order, text + b"\xff", start, key=self.text)]

    def encode(self, text: bytes) -> tuple[TokenId, ...]:
        """Tokenize a few bytes by BPE, leaving out any that have no token. Merges were learned in the order of the ids."""
        if (whole := self.find(text)) is not None:
            return (whole,)
        parts: list[bytes] = []
        for character in _CHARACTER.findall(text):
            parts += [character] if self.find(character) is not None else [bytes([byte]) for byte in character]
        merges = [self.find(left + right) for left, right in pairwise(parts)]
        while (best := min((token for token in merges if token is not None), default=None)) is not None:
            at = merges.index(best)
            parts[at] += parts.pop(at + 1)
            del merges[at]
            for neighbour in range(max(0, at - 1), min(at + 1, len(merges))):
                merges[neighbour] = self.find(parts[neighbour] + parts[neighbour + 1])
        return tuple(token for token in map(self.find, parts) if token is not None)


def bytes_of(names: Iterable[str], vocabulary: Mapping[str, int]) -> Iterator[bytes]:
    """Yield the bytes of some tokens of a byte-level or SentencePiece vocabulary. A control token stands for its name."""
    return map(_sentencepiece_bytes if "▁" in vocabulary or "<0x20>" in vocabulary else _byte_level_bytes, names)


def _sentencepiece_bytes(name: str) -> bytes:
    if name[:3] == "<0x" and (byte := BYTE_FALLBACK.fullmatch(name)):
        return bytes.fromhex(byte[1])
    return name.replace("▁", " ").encode(errors="replace")


def _byte_level_bytes(name: str) -> bytes:
    try:
        return name.translate(_TO_LATIN_1).encode("latin-1")
    except UnicodeEncodeError:  # An added token is stored as plain text.
        return name.encode(errors="replace")
