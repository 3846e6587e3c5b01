"""The bytes of single tokens. A character may span several tokens, each of which alone decodes to U+FFFD."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Any

from dsd_core.speculation.drafting.translation.vocabulary import BYTE_FALLBACK, BYTE_OF

_CONTINUATION_BYTES = bytes(range(0x80, 0xC0))


def token_bytes(tokenizer: Any, token: int) -> bytes:
    """Return the bytes that a token adds in the middle of a text, with a GGUF file's tokenizer or one of transformers."""
    if pieces := getattr(tokenizer, "pieces", None):
        return bytes(pieces[token]) if token < len(pieces) else b""
    text: str = tokenizer.decode([token], skip_special_tokens=False)
    name = (tokenizer.convert_ids_to_tokens(token) or "") if hasattr(tokenizer, "convert_ids_to_tokens") else ""
    if byte := BYTE_FALLBACK.fullmatch(name):
        return bytes.fromhex(byte[1])
    if "\ufffd" in text and name and set(name) <= BYTE_OF.keys():
        return bytes(map(BYTE_OF.__getitem__, name))
    return f" {text}".encode() if name.replace("▁", " ") == f" {text}" else text.encode()  # SentencePiece drops a first space.


@lru_cache(maxsize=8)
def partial_tokens(tokenizer: Any) -> Mapping[int, Sequence[int]]:
    """Group the tokens that may not end with a whole character.

    The key -N has those whose last character lacks N bytes, and the key N those that are just N continuation bytes.
    """
    groups = defaultdict[int, list[int]](list)
    for token in sorted(tokenizer.get_vocab().values()):
        piece = token_bytes(tokenizer, token)
        begun = piece.rstrip(_CONTINUATION_BYTES)
        given = len(piece) - len(begun)
        needed = sum(begun[-1] >= lead for lead in (0xC0, 0xE0, 0xF0)) if begun else 0
        if given < needed or (given and not begun):
            groups[given - needed].append(token)
    return dict(groups)
