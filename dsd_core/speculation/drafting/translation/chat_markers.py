"""Translates the control tokens of the target's chat template into those that the draft model was trained with."""

from typing import NamedTuple

from dsd_core.speculation.drafting.translation.vocabulary import ByteVocabulary
from dsd_core.speculation.ids import TokenId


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


def marker_translations(draft: ByteVocabulary, target: ByteVocabulary) -> dict[TokenId, bytes]:
    """Return the text that the drafter reads for each of the target's markers. Others are spelled out."""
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
