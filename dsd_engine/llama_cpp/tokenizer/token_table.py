"""Token names and detokenization for GGUF models, matching transformers.

This runs in plain Python and must be fast, because streaming decodes the last few tokens again for each new one.
"""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import groupby

UNKNOWN, UNUSED, CONTROL, USER_DEFINED, BYTE = 1, 2, 8, 16, 32
"""Bit flags of llama_token_attr."""
INCOMPLETE = "\N{REPLACEMENT CHARACTER}"
PADDING = re.compile(r"\[PAD\d+\]")
"""The pattern of placeholder tokens that GGUF files add for embedding rows unknown to the original tokenizer."""
CONTROL_FORM = re.compile(r"<\|.+\|>")
"""The pattern of tokens that GGUF converters mark as control tokens. llama.cpp unmarks some so that they are displayed."""
MARK_FORM = re.compile(r"<\S+>")


@dataclass(frozen=True, slots=True)
class TokenTable:
    """A vocabulary's token names, bytes and classes, indexed by token id."""

    names: Sequence[str | None]
    """Each token's name, or None for padding that the original tokenizer does not have."""
    pieces: Sequence[bytes]
    special: frozenset[int]
    """Ids of the special tokens, which are not part of the visible text."""
    marks: frozenset[int]
    """Ids of the special tokens and of other markup tokens, such as <tool_call>."""
    single_bytes: frozenset[int]
    """Ids of the byte-fallback tokens, which encode characters that have no token of their own."""
    drops_first_space: bool
    """Whether the tokenizer puts a space before each text."""
    always_found: Sequence[str]
    """Control tokens that llama.cpp recognises in text even when `parse_special` is off."""

    @classmethod
    def of(
        cls, attributes: Sequence[int], texts: Iterable[bytes], pieces: Sequence[bytes], *, drops_first_space: bool
    ) -> "TokenTable":
        """Build the table from the attributes, names and bytes that llama.cpp reports for each token."""
        names = _names(attributes, [text.decode(errors="surrogateescape") for text in texts])
        kinds = list(enumerate(attributes))
        forced = [token for token, kind in kinds if kind & USER_DEFINED and CONTROL_FORM.fullmatch(names[token] or "")]
        special = frozenset([token for token, kind in kinds if kind & (CONTROL | UNKNOWN)] + forced)
        marks = [token for token, kind in kinds if kind & USER_DEFINED and MARK_FORM.fullmatch(names[token] or "")]
        return cls(
            names=names,
            pieces=[piece or _unused_piece(name) for piece, name in zip(pieces, names, strict=True)],
            special=special,
            marks=special.union(marks),
            single_bytes=frozenset(token for token, kind in kinds if kind & BYTE),
            drops_first_space=drops_first_space,
            always_found=[names[token] or "" for token in forced],
        )

    def text(self, tokens: Iterable[int], *, skip_special: bool) -> str:
        """Decode tokens to text. Incomplete characters become U+FFFD, and unknown ids are skipped."""
        skipped = self.special if skip_special else frozenset()
        kept = [token for token in tokens if 0 <= token < len(self.pieces) and token not in skipped]
        runs = groupby(kept, self.single_bytes.__contains__)
        text = "".join(self._decode_byte_run(run) if spells else self._joined(run) for spells, run in runs)
        return text.removeprefix(" ") if self.drops_first_space else text

    def _joined(self, tokens: Iterable[int]) -> str:
        return b"".join(map(self.pieces.__getitem__, tokens)).decode(errors="replace")

    def _decode_byte_run(self, tokens: Iterable[int]) -> str:
        """Decode a run of byte-fallback tokens. If the run is not valid UTF-8, every byte becomes U+FFFD."""
        spelled = b"".join(map(self.pieces.__getitem__, tokens))
        try:
            return spelled.decode()
        except UnicodeDecodeError:
            return INCOMPLETE * len(spelled)


def _names(attributes: Sequence[int], texts: Sequence[str]) -> list[str | None]:
    """Return token names as transformers spells them.

    Vocabularies write a space as Ġ or ▁; in the latter case, GGUF files store some tokens with plain spaces.
    """
    has_lines = "Ġ" not in texts

    def name(kind: int, text: str) -> str | None:
        if kind & UNUSED and PADDING.fullmatch(text):
            return None
        return text.replace(" ", "▁") if has_lines and kind & USER_DEFINED else text

    return list(map(name, attributes, texts))


def _unused_piece(name: str | None) -> bytes:
    """Return the bytes that transformers decodes an unused token to; llama.cpp gives it none."""
    return (name or "").replace("▁", " ").encode(errors="surrogateescape")
