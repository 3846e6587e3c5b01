"""A model's vocabulary as llguidance wants it, from either engine's tokenizer."""

from collections.abc import Sequence
from functools import cached_property, lru_cache
from typing import Any

from llguidance import LLTokenizer, TokenizerWrapper

from dsd_core.errors import UsageError
from dsd_core.model.interface import Tokenizer


def read_vocabulary(tokenizer: Tokenizer, width: int) -> LLTokenizer:
    """`width` is that of the model's scores. Takes some tenths of a second, for the largest vocabularies some seconds."""
    backend = getattr(tokenizer, "backend_tokenizer", None)
    source = _OfGguf(tokenizer, width) if backend is None else _OfTransformers(backend.to_str(), tokenizer, width)
    source.encode = lru_cache(MOST_TEXTS)(source.encode)  # type: ignore[method-assign]
    return LLTokenizer(TokenizerWrapper(source), n_vocab=width, eos_token=source.eos_token_id)


MOST_TEXTS = 8192
"""The most texts whose tokens are remembered: what a schema forces is asked for again at each answer, and where another process
has the vocabulary to ask takes a millisecond, or a hundred where that has to wait for a processor."""
MAX_MATCH_BYTES = 32
"""The longest token that greedy tokenization looks for."""
SENTINEL = "\n"
"""Encoded in front of a text to absorb the space that SentencePiece prepends."""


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
    """llguidance reads the bytes of tokens out of the tokenizer's own file; alone it would take control tokens that a schema
    spells out for such tokens, where no answer could go on."""

    def __init__(self, file: str, tokenizer: Tokenizer, width: int) -> None:
        import tokenizers

        self.eos_token_id = end_of(tokenizer)
        try:
            read = LLTokenizer(file, n_vocab=width, eos_token=self.eos_token_id)
        except ValueError:
            raise UsageError("schemas and tools need a byte-level or byte-fallback tokenizer; use another model") from None
        self.tokens = [read.decode_bytes([token]) for token in range(width)]
        self.special_token_ids = [token for token in range(width) if read.is_special_token(token)]
        self._words = tokenizers.Tokenizer.from_str(file)
        self._words.no_padding()
        self._words.no_truncation()
        self._words.encode_special_tokens = True

    def _tokenize(self, text: str) -> list[int]:
        return list(self._words.encode(text, add_special_tokens=False).ids)


def end_of(tokenizer: Tokenizer) -> int:
    """The token by which llguidance says that an answer may end here. Which ones do so is the rule's affair."""
    end = tokenizer.eos_token_id
    if isinstance(end, int):
        return end
    return next(iter(end or tokenizer.all_special_ids), 0)


def _filled(pieces: Sequence[bytes], width: int) -> list[bytes]:
    """A model may give scores for more numbers than there are tokens."""
    return [*pieces[:width], *[b""] * (width - len(pieces))]
