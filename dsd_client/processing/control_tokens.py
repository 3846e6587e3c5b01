"""Prevents injection of control tokens such as <|im_start|>: only the chat template may produce them.

Text from users, tools and models stays text even if it spells a control token. Otherwise a web page that is being summarised
could start a system turn. Such spellings are quoted before the template is applied, and then encoded as ordinary text. Messages
without them are tokenized as usual.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

from jinja2 import Environment
from jinja2.exceptions import TemplateSyntaxError

from dsd_client.processing.target_model import TargetModel, require_text
from dsd_engine.chat.template import template_source

OPENED, CLOSED = "\ud800", "\ud801"
"""The quotes put around a control token's spelling in a message. They are lone surrogates, so valid text cannot forge them."""
BEFORE = "\n"
"""A character that is encoded before a text fragment and then dropped, to absorb the space that some tokenizers prepend."""

EncodeEach = Callable[[Sequence[str]], list[list[int]]]


@dataclass(frozen=True, slots=True)
class ControlTokens:
    """The control tokens of one model. `numbers` maps each token's text to its id."""

    numbers: Mapping[str, int]
    written: re.Pattern[str]
    """Matches the text of any control token."""
    quoted: re.Pattern[str]
    """Matches a quoted control token, or a stray quote left where the template split a message."""
    nested: frozenset[str] = frozenset()
    """The control tokens whose text is also a part of a longer token."""

    @classmethod
    def of(cls, tokenizer: Any, template: str | None = None) -> "ControlTokens":
        """Return the control tokens of a tokenizer and a template, by default its chat template. They are cached."""
        return _control_tokens(tokenizer, template_source(tokenizer) if template is None else template)

    def quote(self, said: Any) -> Any:
        """Quote every control token in a string, or recursively in a message. Raises UsageError for invalid Unicode."""
        match said:
            case str():
                require_text(said)
                return self.written.sub(_in_quotes, said)
            case dict() | Mapping():  # The test for a dict is several times as fast.
                return {self.quote(name): self.quote(value) for name, value in said.items()}
            case list() | tuple():
                return [self.quote(value) for value in said]
            case _:
                return said

    def next_boundary(self, text: str, start: int) -> re.Match[str] | None:
        """Return the first control token from `start` on that the template wrote, and that no longer token can contain."""
        for found in self.written.finditer(text, start):
            if not text.endswith(OPENED, 0, found.start()) and found.group() not in self.nested:
                return found
        return None

    def encode(self, text: str, target: TargetModel, *, add_special_tokens: bool, continues: bool = False) -> list[int]:
        """Tokenize a rendered prompt, encoding quoted control tokens as ordinary text.

        With `continues`, the text extends an earlier one and gets no leading space from SentencePiece.
        """
        first, *rest = self.quoted.split(text)
        # A page about chat templates has thousands of parts, and each call may go to another process.
        parts = _continued([first, *rest[1::2]] if continues else rest[1::2], target.encode_each)
        as_text = {quoted: _spelled(target.tokenizer, quoted, self.numbers[quoted]) for quoted in set(rest[::2]) if quoted}
        tokens = list(parts.get(first, ())) if continues else target.encode(first, add_special_tokens=add_special_tokens)
        for quoted, following in zip(rest[::2], rest[1::2], strict=True):
            tokens += as_text.get(quoted, ())
            tokens += parts.get(following, ())
        return tokens


@lru_cache(maxsize=4)
def _control_tokens(tokenizer: Any, template: str) -> ControlTokens:
    """Collect the tokenizer's special tokens, and the other added tokens that the template writes.

    Some models start their turns with added tokens that are not marked as special.
    """
    literals = "\0".join(_literals(template))
    numbers = {
        text: number
        for text, number, is_special in _added_tokens(tokenizer)
        if len(text) > 1 and (is_special or (text in literals and not text.isspace()))
    }
    any_of_them = _trie_pattern(list(numbers)) if numbers else "(?!)"
    quoted = f"{OPENED}({any_of_them}){CLOSED}|[{OPENED}{CLOSED}]"
    written, overlapping = re.compile(any_of_them), re.compile(f"(?=({any_of_them}))")
    holders = filter(written.search, tokenizer.get_vocab())
    nested = frozenset(inner for name in holders for inner in overlapping.findall(name) if inner != name)
    return ControlTokens(numbers, written, re.compile(quoted), nested)


def _in_quotes(found: re.Match[str]) -> str:
    return OPENED + found.group() + CLOSED


def _trie_pattern(texts: Sequence[str]) -> str:
    """Return a regex for the longest match among `texts`, nested as a trie so that a thousand alternatives stay fast."""
    rests: dict[str, list[str]] = {}
    for text in filter(None, texts):
        rests.setdefault(text[0], []).append(text[1:])
    branches = [re.escape(letter) + _trie_pattern(rest) for letter, rest in rests.items()]
    if len(branches) == 1 and all(texts):
        return branches[0]
    return f"(?:{'|'.join(branches)}){'' if all(texts) else '?'}" if branches else ""


def _added_tokens(tokenizer: Any) -> Iterator[tuple[str, int, bool]]:
    """Yield (text, id, is special) for each added token. Some tokenizers list only their special tokens."""
    added = getattr(tokenizer, "added_tokens_decoder", None)
    if added is None:
        yield from ((tokenizer.decode([number]), number, True) for number in tokenizer.all_special_ids)
    else:
        yield from ((token.content, number, token.special) for number, token in added.items())


def _literals(template: str) -> Iterator[str]:
    """Yield the literal output and the string constants of a Jinja template."""
    try:
        yield from (text for _, kind, text in Environment().lex(template) if kind in ("data", "string"))
    except TemplateSyntaxError:  # Rendering the template will report the error.
        yield template


# -- text fragments ------------------------------------------------------------------------------------------------------------


def _continued(parts: Sequence[str], encode_each: EncodeEach) -> dict[str, list[int]]:
    """Tokenize fragments from the middle of a text, without the space that some tokenizers prepend. Empty ones are left out."""
    if not (distinct := list(dict.fromkeys(filter(None, parts)))):
        return {}
    before, *encoded = encode_each([BEFORE, *(BEFORE + part for part in distinct)])
    pairs = zip(distinct, encoded, strict=True)
    found = {part: tokens[len(before) :] for part, tokens in pairs if tokens[: len(before)] == before}
    merged = [part for part in distinct if part not in found]
    return found | dict(zip(merged, encode_each(merged), strict=True))


def _spelled(tokenizer: Any, quoted: str, number: int) -> tuple[int, ...]:
    """Return the ordinary tokens that spell the control token with the id `number`."""
    encode = _plain_encoder(tokenizer)
    tokens = _continued([quoted], lambda texts: list(map(encode, texts)))[quoted]
    if number not in tokens:
        return tuple(tokens)
    # The tokenizer keeps a non-special added token whole even in plain text, so split it by hand.
    halves = quoted[:1], quoted[1:]
    parts = _continued(halves, lambda texts: [list(tokenizer.encode(text, add_special_tokens=False)) for text in texts])
    return (*parts[halves[0]], *parts[halves[1]])


def _plain_encoder(tokenizer: Any) -> Callable[[str], list[int]]:
    """Return an encoder that treats the spellings of special tokens as ordinary text."""
    backend = getattr(tokenizer, "backend_tokenizer", None)
    if backend is None:
        return lambda text: list(tokenizer.encode(text, add_special_tokens=False, split_special_tokens=True))

    def encode(text: str) -> list[int]:
        # transformers' `split_special_tokens` mutates the tokenizer, which other threads are using.
        normal = backend.normalizer.normalize_str(text) if backend.normalizer else text
        words = [word for word, _ in backend.pre_tokenizer.pre_tokenize_str(normal)] if backend.pre_tokenizer else [normal]
        return [token.id for word in words for token in backend.model.tokenize(word)]

    return encode
