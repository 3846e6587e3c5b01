"""The control tokens of a chat, such as <|im_start|>: a template writes them, and nobody else can.

What people, tools and models say is text, even where it reads like such a token. Else a web page that is summed up could begin
a turn of the system. So it is quoted before the template is applied, and encoded as any other text. What holds nothing of the
kind gets the tokens that it would have had anyway.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

from jinja2 import Environment
from jinja2.exceptions import TemplateSyntaxError

from dsd_client.chat.template import template_source
from dsd_client.target_model import TargetModel, require_text

OPENED, CLOSED = "\ud800", "\ud801"
"""Marks around text that people wrote. Each is half a character, which no text has, so nobody can have written it."""
BEFORE = "\n"
"""A character that is put before the middle of a text and taken off its tokens again: some tokenizers begin every text with a
space."""

Encode = Callable[[str], list[int]]


@dataclass(frozen=True, slots=True)
class ControlTokens:
    """Those of one model, by their texts."""

    numbers: Mapping[str, int]
    written: re.Pattern[str]
    """Any of them."""
    quoted: re.Pattern[str]
    """One that was quoted, or what a template has left of the quotes: it may have split a text there."""

    @classmethod
    def of(cls, tokenizer: Any) -> "ControlTokens":
        """Read once for each tokenizer and template."""
        return _control_tokens(tokenizer, template_source(tokenizer))

    def quote(self, said: Any) -> Any:
        """What was said, with every control token in it quoted: a text, or a message with all that is in it. Raises UsageError
        for what is no text."""
        match said:
            case str():
                require_text(said)
                return self.written.sub(rf"{OPENED}\g<0>{CLOSED}", said)
            case Mapping():
                return {self.quote(name): self.quote(value) for name, value in said.items()}
            case list() | tuple():
                return [self.quote(value) for value in said]
            case _:
                return said

    def encode(self, text: str, target: TargetModel, *, add_special_tokens: bool, continues: bool = False) -> list[int]:
        """The tokens of a text with quotes in it. One that `continues` another gets no leading space from SentencePiece."""
        first, *rest = self.quoted.split(text)
        if continues:
            tokens = _continued(first, _encoder(target))
        else:
            tokens = target.encode(first, add_special_tokens=add_special_tokens)
        for quoted, following in zip(rest[::2], rest[1::2], strict=True):
            if quoted:
                tokens += self._as_text(quoted, target)
            if following:
                tokens += _continued(following, _encoder(target))
        return tokens

    def _as_text(self, quoted: str, target: TargetModel) -> list[int]:
        tokens = _continued(quoted, _plain_encoder(target))
        if self.numbers[quoted] not in tokens:
            return tokens
        # It is no secret of the tokenizer's, only a text that it never cuts: so we do.
        return [token for part in (quoted[:1], quoted[1:]) for token in _continued(part, _encoder(target))]


@lru_cache(maxsize=4)
def _control_tokens(tokenizer: Any, template: str) -> ControlTokens:
    """All that the tokenizer calls special, and whatever else it never cuts and the template writes: some models begin their
    turns with such."""
    literals = "\0".join(_literals(template))
    numbers = {
        text: number
        for text, number, is_special in _never_cut(tokenizer)
        if len(text) > 1 and (is_special or (text in literals and not text.isspace()))
    }
    any_of_them = _longest_of(list(numbers)) if numbers else "(?!)"
    quoted = f"{OPENED}({any_of_them}){CLOSED}|[{OPENED}{CLOSED}]"
    return ControlTokens(numbers, re.compile(any_of_them), re.compile(quoted))


def _longest_of(texts: Sequence[str]) -> str:
    """A pattern, letter by letter: where one of a thousand may begin, the next letter tells that most do not."""
    rests: dict[str, list[str]] = {}
    for text in filter(None, texts):
        rests.setdefault(text[0], []).append(text[1:])
    branches = [re.escape(letter) + _longest_of(rest) for letter, rest in rests.items()]
    if len(branches) == 1 and all(texts):
        return branches[0]
    return f"(?:{'|'.join(branches)}){'' if all(texts) else '?'}" if branches else ""


def _never_cut(tokenizer: Any) -> Iterator[tuple[str, int, bool]]:
    """Each text that is always one token: its number, and whether it is special. Not all tokenizers tell of others."""
    added = getattr(tokenizer, "added_tokens_decoder", None)
    if added is None:
        yield from ((tokenizer.decode([number]), number, True) for number in tokenizer.all_special_ids)
    else:
        yield from ((token.content, number, token.special) for number, token in added.items())


def _literals(template: str) -> Iterator[str]:
    """The texts in a template: what it writes as it stands, and its strings."""
    try:
        yield from (text for _, kind, text in Environment().lex(template) if kind in ("data", "string"))
    except TemplateSyntaxError:  # Whoever applies it will say so.
        yield template


# -- parts of a text -----------------------------------------------------------------------------------------------------------


def _continued(part: str, encode: Encode) -> list[int]:
    """The tokens of a text that is the middle of another."""
    before, tokens = encode(BEFORE), encode(BEFORE + part)
    return tokens[len(before) :] if tokens[: len(before)] == before else encode(part)


def _encoder(target: TargetModel) -> Encode:
    return lambda text: target.encode(text, add_special_tokens=False)


def _plain_encoder(target: TargetModel) -> Encode:
    """Of text in which no token is special."""
    tokenizer = target.tokenizer
    backend = getattr(tokenizer, "backend_tokenizer", None)
    if backend is None:
        return lambda text: list(tokenizer.encode(text, add_special_tokens=False, split_special_tokens=True))

    def encode(text: str) -> list[int]:
        # Transformers' own way sets a switch in the tokenizer, which other threads are using.
        normal = backend.normalizer.normalize_str(text) if backend.normalizer else text
        words = [word for word, _ in backend.pre_tokenizer.pre_tokenize_str(normal)] if backend.pre_tokenizer else [normal]
        return [token.id for word in words for token in backend.model.tokenize(word)]

    return encode
