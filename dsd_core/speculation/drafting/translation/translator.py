"""Translates single tokens between the vocabularies of a target and a draft model, by their bytes.

Translating a new prompt takes about a second per 70,000 tokens, during which the model drafts for nobody else.
"""

from collections.abc import Sequence
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from dsd_core.speculation.drafting.translation.vocabulary import ByteVocabulary
from dsd_core.speculation.ids import TokenId

Tokens = tuple[TokenId, ...]

OPEN_TOKENS = 3
"""The drafter's latest tokens that the next one may merge with. The fourth byte of a character completes three."""
CACHED_TOKENS = 1 << 14
"""The translations that are remembered in each direction. They take about 3 MB, and cover nearly all of a language."""
COMMON_EXTENSIONS = 8
"""The commonest tokens from which the frequency of all that extend a text is estimated."""
ZIPF_OFFSET = 100
"""A token's frequency is taken to be 1 / (its id + this), since tokenizers number their tokens by frequency."""


class Markers(NamedTuple):
    """A template that writes a message as `opening`, the role, `separator`, the content and `closing`."""

    opening: bytes
    separator: bytes
    closing: bytes


TEMPLATES = (
    Markers(b"<|start|>", b"<|message|>", b"<|end|>"),  # gpt-oss
    Markers(b"]~b]", b"\n", b"[e~["),  # MiniMax
    Markers(b"<|start_of_role|>", b"<|end_of_role|>", b"<|end_of_text|>"),  # Granite
    Markers(b"<|start_header_id|>", b"<|end_header_id|>", b"<|eot_id|>"),  # Llama 3
    Markers(b"<|turn>", b"\n", b"<turn|>"),  # Gemma 4
    Markers(b"<start_of_turn>", b"\n", b"<end_of_turn>"),  # Gemma 2 and 3
    Markers(b"<|im_start|>", b"\n", b"<|im_end|>"),  # ChatML comes last, since many vocabularies have its tokens unused.
)
ALIASES = {b"<|message|>": [b"<|channel|>"], b"<|end|>": [b"<|call|>", b"<|return|>"]}
"""gpt-oss's further ways to end a role and a message."""
TEXT_STARTS = (b"<bos>", b"<|begin_of_text|>")
"""The tokens without which Gemma and Llama 3 predict badly."""


class Translator:
    """Both vocabularies, and what has been translated so far. All sessions of a draft model share it."""

    def __init__(self, draft: ByteVocabulary, target: ByteVocabulary) -> None:
        self.draft, self.target = draft, target
        self.start = text_start(draft)
        self._markers = marker_translations(draft, target)
        self._space = draft.encode(b" ") or (TokenId(0),)
        # GPT-2's pre-tokenizer never joins a newline to punctuation, and cuts off the last one before a word.
        self._cuts_last_newline = draft.find(b".\n") is None and draft.find(b"\n ") is not None
        self.pieces = lru_cache(CACHED_TOKENS)(self._pieces)
        self.first_token = lru_cache(CACHED_TOKENS)(target.longest_prefix)
        self.longer_share = lru_cache(CACHED_TOKENS)(self._longer_share)

    @classmethod
    def from_arrays(cls, arrays: Sequence[NDArray[Any]]) -> "Translator":
        half = len(arrays) // 2
        return cls(ByteVocabulary(*arrays[:half]), ByteVocabulary(*arrays[half:]))

    @property
    def arrays(self) -> tuple[NDArray[Any], ...]:
        return self.draft.arrays + self.target.arrays

    def extended(self, tokens: Tokens, token: TokenId) -> Tokens:
        """Return the drafter's `tokens` followed by the target's `token`.

        Where the drafter has one token for several of the target's, they merge: it has never seen them apart.
        """
        pieces = self.pieces(token)
        text, merged = self.draft.text(pieces[0]), tokens + pieces
        if text == b"\n" and self._cuts_last_newline:
            return merged
        for at in reversed(range(max(0, len(tokens) - OPEN_TOKENS), len(tokens))):
            text = self.draft.text(tokens[at]) + text
            if (whole := self.draft.find(text)) is not None:
                merged = (*tokens[:at], whole, *pieces[1:])
        return merged

    def _pieces(self, token: TokenId) -> Tokens:
        """Return the drafter's tokens for one of the target's. There is at least one."""
        text = self._markers.get(token) or self.target.text(token)
        if self._cuts_last_newline and text.endswith(b"\n\n"):
            return self.draft.encode(text[:-1]) + self.draft.encode(b"\n")
        return self.draft.encode(text) or self._space

    def _longer_share(self, text: bytes) -> float:
        """Estimate how often the target's token goes on after the drafter has spelled `text` and ended a token there."""
        longer = 0.0
        for token in np.sort(self.target.extensions(text))[:COMMON_EXTENSIONS].tolist():
            spelled = b""
            for piece in self.pieces(token):
                spelled += self.draft.text(piece)
                if spelled == text:
                    longer += 1 / (token + ZIPF_OFFSET)
        own = self.target.find(text)
        return longer and longer / (longer + (0.0 if own is None else 1 / (own + ZIPF_OFFSET)))


def marker_translations(draft: ByteVocabulary, target: ByteVocabulary) -> dict[TokenId, bytes]:
    """Return the text that the drafter reads for each control token of the target's chat template. Others are spelled out."""
    ours, theirs = _markers_of(draft), _markers_of(target)
    if ours is None or theirs is None:
        return {}
    translations = {}
    for marker, text in zip(theirs, ours, strict=True):
        for name in (marker, *ALIASES.get(marker, ())):
            if name != b"\n" and (token := target.find(name)) is not None:
                translations[token] = text
    return translations


def text_start(draft: ByteVocabulary) -> tuple[TokenId, ...]:
    """Return the tokens with which each of the drafter's texts must begin."""
    return tuple(token for token in map(draft.find, TEXT_STARTS) if token is not None)[:1]


def _markers_of(vocabulary: ByteVocabulary) -> Markers | None:
    return next((markers for markers in TEMPLATES if None not in map(vocabulary.find, markers)), None)
