"""What a model's tokens are called and what they add to a text, as transformers has both.

In plain Python, and quick: a streamed answer reads a few tokens again with each new one.
"""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import groupby

UNKNOWN, UNUSED, CONTROL, USER_DEFINED, BYTE = 1, 2, 8, 16, 32
"""llama.cpp's numbers for what a token is (llama_token_attr)."""
INCOMPLETE = "\N{REPLACEMENT CHARACTER}"
PADDING = re.compile(r"\[PAD\d+\]")
"""The form of tokens that files make up for rows of the embedding which the model's own tokenizer does not know."""
CONTROL_FORM = re.compile(r"<\|.+\|>")
"""The form of tokens that whoever writes a file calls control tokens. llama.cpp makes ordinary ones of some, so that they are
shown."""
MARK_FORM = re.compile(r"<\S+>")


@dataclass(frozen=True, slots=True)
class TokenTable:
    """Tokens by their number."""

    names: Sequence[str | None]
    """None where the model's own tokenizer has no such token."""
    pieces: Sequence[bytes]
    special: frozenset[int]
    """No part of what is said."""
    marks: frozenset[int]
    """Those, and others that stand for more than their text, such as <tool_call>."""
    single_bytes: frozenset[int]
    """They spell out what has no token of its own, where all others are whole characters."""
    drops_first_space: bool
    """Whether the tokenizer puts a space before each text."""
    always_found: Sequence[str]
    """Control tokens that llama.cpp finds in any text, whatever it is told."""

    @classmethod
    def of(
        cls, attributes: Sequence[int], texts: Iterable[bytes], pieces: Sequence[bytes], *, drops_first_space: bool
    ) -> "TokenTable":
        """Of what the library says of each token."""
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
        """Halves of characters are U+FFFD. A number without a token has no text."""
        skipped = self.special if skip_special else frozenset()
        kept = [token for token in tokens if 0 <= token < len(self.pieces) and token not in skipped]
        runs = groupby(kept, self.single_bytes.__contains__)
        text = "".join(self._spelled(run) if spells else self._joined(run) for spells, run in runs)
        return text.removeprefix(" ") if self.drops_first_space else text

    def _joined(self, tokens: Iterable[int]) -> str:
        return b"".join(map(self.pieces.__getitem__, tokens)).decode(errors="replace")

    def _spelled(self, tokens: Iterable[int]) -> str:
        """All or nothing: with one byte too many none of them is a character."""
        spelled = b"".join(map(self.pieces.__getitem__, tokens))
        try:
            return spelled.decode()
        except UnicodeDecodeError:
            return INCOMPLETE * len(spelled)


def _names(attributes: Sequence[int], texts: Sequence[str]) -> list[str | None]:
    """Vocabularies write a space as Ġ or as ▁. Where it is ▁, files have some tokens with plain spaces."""
    has_lines = "Ġ" not in texts

    def name(kind: int, text: str) -> str | None:
        if kind & UNUSED and PADDING.fullmatch(text):
            return None
        return text.replace(" ", "▁") if has_lines and kind & USER_DEFINED else text

    return list(map(name, attributes, texts))


def _unused_piece(name: str | None) -> bytes:
    """The library has no text for tokens that are never said. transformers has."""
    return (name or "").replace("▁", " ").encode(errors="surrogateescape")
