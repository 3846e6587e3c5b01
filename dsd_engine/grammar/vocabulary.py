"""Builds llguidance's vocabulary from the tokenizer of either backend (llama.cpp or PyTorch)."""

from collections.abc import Sequence
from functools import cached_property, lru_cache
from typing import Any

from llguidance import LLTokenizer, TokenizerWrapper

from dsd_core.errors import UsageError
from dsd_engine.chat.markup import text_tags
from dsd_engine.model.interface import Tokenizer


def read_vocabulary(tokenizer: Tokenizer, width: int) -> LLTokenizer:
    """Build an llguidance vocabulary for logits of size `width`. This takes tenths of a second, or seconds for the largest.

    A grammar matches special tokens by id only. The model's markup counts as such, but added tags like `<html>` are text.
    """
    backend = getattr(tokenizer, "backend_tokenizer", None)
    source = _OfGguf(tokenizer, width) if backend is None else _OfTransformers(backend.to_str(), tokenizer, width)
    source.special_token_ids = sorted(set(source.special_token_ids) - text_tags(tokenizer))
    source.encode = lru_cache(MAX_CACHED_TEXTS)(source.encode)  # type: ignore[method-assign]
    return LLTokenizer(TokenizerWrapper(source), n_vocab=width, eos_token=source.eos_token_id)


MAX_CACHED_TEXTS = 8192
"""The maximum number of cached tokenizations.

Text that a schema forces recurs in every completion. Tokenizing it in a worker process takes 1 ms, or 100 ms if that process
has to wait for a CPU.
"""
MAX_MATCH_BYTES = 32
"""The maximum token length that greedy tokenization tries, in bytes."""
SENTINEL = "\n"
"""A character encoded in front of a text to absorb the space that SentencePiece prepends."""


class _Source:
    """A tokenizer with the attributes that TokenizerWrapper reads."""

    bos_token_id = None
    tokens: list[bytes]
    special_token_ids: list[int]

    def __call__(self, text: bytes) -> list[int]:
        return list(self.encode(text))

    def encode(self, text: bytes) -> tuple[int, ...]:
        """Return ordinary tokens that spell exactly `text`, as the middle of an output.

        llguidance forces these tokens without checking them, but tokenizers prepend spaces, normalise Unicode and find
        control tokens in plain text.
        """
        for prefix in ("", SENTINEL):
            skipped = len(self._tokenize(prefix)) if prefix else 0
            tokens = self._tokenize(prefix + text.decode())[skipped:]
            is_text = all(token < len(self.tokens) and token not in self._special for token in tokens)
            if is_text and b"".join(self.tokens[token] for token in tokens) == text:
                return tuple(tokens)
        return self._longest_matches(text)

    def _tokenize(self, text: str) -> list[int]:
        raise NotImplementedError

    def _longest_matches(self, text: bytes) -> tuple[int, ...]:
        """Tokenize greedily, up to the first byte that no token spells."""
        tokens = list[int]()
        while length := next((end for end in range(min(len(text), MAX_MATCH_BYTES), 0, -1) if text[:end] in self._ids), 0):
            tokens.append(self._ids[text[:length]])
            text = text[length:]
        return tuple(tokens)

    @cached_property
    def _special(self) -> frozenset[int]:
        return frozenset(self.special_token_ids)

    @cached_property
    def _ids(self) -> dict[bytes, int]:
        return {piece: token for token, piece in enumerate(self.tokens) if token not in self._special}


class _OfGguf(_Source):

    def __init__(self, tokenizer: Any, width: int) -> None:
        self.eos_token_id = end_of(tokenizer)
        self.tokens = _filled(tokenizer.pieces, width)
        self.special_token_ids = sorted(tokenizer.marks)
        self._tokenizer = tokenizer

    def _tokenize(self, text: str) -> list[int]:
        return list(self._tokenizer.encode(text, add_special_tokens=False, split_special_tokens=True))


class _OfTransformers(_Source):
    """Adapts a transformers tokenizer, whose token bytes llguidance reads from the serialised tokenizer.

    Encoding is done here, because llguidance would turn a control token spelled out in a schema into that token, which is a
    dead end.
    """

    def __init__(self, file: str, tokenizer: Tokenizer, width: int) -> None:
        import tokenizers

        self.eos_token_id = end_of(tokenizer)
        try:
            read = LLTokenizer(file, n_vocab=width, eos_token=self.eos_token_id)
        except ValueError:
            raise UsageError("schemas and tools need a byte-level or byte-fallback tokenizer", "use another model") from None
        self.tokens = [read.decode_bytes([token]) for token in range(width)]
        self.special_token_ids = [token for token in range(width) if read.is_special_token(token)]
        self._words = tokenizers.Tokenizer.from_str(file)
        self._words.no_padding()
        self._words.no_truncation()
        self._words.encode_special_tokens = True

    def _tokenize(self, text: str) -> list[int]:
        return list(self._words.encode(text, add_special_tokens=False).ids)


def end_of(tokenizer: Tokenizer) -> int:
    """Return the token that llguidance uses to signal that a completion may end. The request sets the actual end tokens."""
    end = tokenizer.eos_token_id
    if isinstance(end, int):
        return end
    return next(iter(end or tokenizer.all_special_ids), 0)


def _filled(pieces: Sequence[bytes], width: int) -> list[bytes]:
    """Pad or trim the token list to `width`, since a model may have more logits than tokens."""
    return [*pieces[:width], *[b""] * (width - len(pieces))]
