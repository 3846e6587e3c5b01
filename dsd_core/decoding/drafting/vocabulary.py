"""A vocabulary as bytes, which is what two tokenizers have in common."""

import re
from collections.abc import Iterable, Iterator, Mapping

_PRINTABLE = (*range(0x21, 0x7F), *range(0xA1, 0xAD), *range(0xAE, 0x100))
BYTE_OF = {chr(byte): byte for byte in _PRINTABLE}
"""The byte that each character of a byte-level BPE token's name stands for."""
BYTE_OF |= {chr(0x100 + place): byte for place, byte in enumerate(sorted({*range(0x100)} - {*_PRINTABLE}))}
BYTE_FALLBACK = re.compile("<0x([0-9A-F]{2})>")
"""The name of a SentencePiece token for one byte of a character that has no token."""

_TO_LATIN_1 = str.maketrans(BYTE_OF)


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
