"""Decides from a token's place in the text whether it may be relaxed: in English prose, but not in code, names or copies.

Copies are found in the context's text, not in the n-gram index of its tokens: a name has other tokens after a space than after
a quote, and that index holds only the latest occurrence. The search runs only for a draft that would otherwise be relaxed.
"""

import re

import numpy as np
from numpy.typing import NDArray

from dsd_core.speculation.acceptance.language import ends_in_english, has_foreign_word
from dsd_core.speculation.acceptance.markup import Markup
from dsd_core.speculation.ids import TokenId
from dsd_core.speculation.prefix import Integers, as_array

SPECIAL = "\0\n"
"""The text that stands for a special token. The prompt's last one starts the turn that the completion continues."""
QUOTATION_WORDS = 6
"""The number of consecutive words of the prompt that make an unmarked quotation. Prose repeats shorter phrases."""
TAIL_CHARACTERS = 200
"""The length of the text before a token in which its word, phrase and sentence are looked for."""

_COMMON_WORDS = """a after also an and are as at be because before but by can do each finally for from given he her here his how
however i if in is it its let my next now of on or our she since so that the their then there therefore these they this thus to
was we what when which while with you your"""
_COMMON = frozenset(_COMMON_WORDS.split())
"""Words with whose letters some name or rare word begins in any long context. They count only as in `is_open` or `myFile`."""
_LAST_WORD = re.compile(r"\S*\Z")
_WORD = re.compile(r"\S+")
_REST_OF_IDENTIFIER = r"[a-z]{4}|[a-z]*+(?:[A-Z\d_/\\@(`]|[.:-]+[\w/])"
"""Matches what makes a word the start of a path, an identifier or a rare word. An inflection is shorter than four letters."""


class Zones:
    """The exact zones of one completion. They depend only on the tokens, so a failover does not affect them."""

    def __init__(self, texts: NDArray[np.object_], prompt: Integers) -> None:
        """`texts` holds each token's text, shape [vocabulary + 1]. The last stands for all other ids, such as an image's."""
        self._texts = texts
        self._context = "".join(texts.take(as_array(prompt), mode="clip").tolist())
        self._prompt_characters = len(self._context)
        self._unread: list[TokenId] = []
        self._markup = Markup()
        self._markup.push(self._context.rpartition(SPECIAL)[2])

    @property
    def is_exact(self) -> bool:
        """Whether the tokens so far already rule out relaxing the next one. Unlike `allows`, this searches no text."""
        return False

    def push(self, token: TokenId) -> None:
        """Append a committed token."""
        self._unread.append(token)

    def allows(self, draft: TokenId, choice: TokenId) -> bool:
        """Return whether `draft` may stand for the target's `choice` as the next token, given that neither is a key token."""
        if not self._read().is_prose:
            return False
        tail, chosen = self._context[-TAIL_CHARACTERS:], self._texts[choice]
        if chosen.startswith((" .", " -")):  # As in .env, ../src, .5 or --force.
            return False
        pair = chosen, self._texts[draft]
        if not ends_in_english(tail) or any(map(has_foreign_word, pair)):
            return False
        if any(_may_be_name(each) or self._continues_word(tail, each) for each in pair):
            return False
        return not (self._starts_identifier(chosen.strip()) or self._is_quotation(tail + chosen))

    def _read(self) -> Markup:
        """Add the pushed tokens to the context, and return the Markdown state after them."""
        text = "".join(self._texts[token] for token in self._unread)
        self._unread.clear()
        self._context += text
        self._markup.push(text)
        return self._markup

    def _continues_word(self, tail: str, text: str) -> bool:
        """Return whether `text` may be the next piece of a word, a number or a path."""
        if not text[:1].strip() or not tail[-1:].strip():
            return False
        word = _LAST_WORD.findall(tail)[0].lstrip("*([")
        if not word:
            return False
        if text.removeprefix("-")[:1].isalnum() or not word.isalpha():
            return True
        return re.search(rf"{re.escape(word + text)}\w", self._context) is not None

    def _starts_identifier(self, word: str) -> bool:
        if not word.isalpha():
            return False
        rest = "_|[A-Z][a-z]" if word.lower() in _COMMON else _REST_OF_IDENTIFIER
        # The word comes before the lookbehind because a search for a literal prefix is many times as fast.
        return re.search(rf"{word}(?<![A-Za-z]{word})(?:{rest})", self._context) is not None

    def _is_quotation(self, text: str) -> bool:
        starts = [word.start() for word in _WORD.finditer(text)]
        return len(starts) >= QUOTATION_WORDS and self._is_in_prompt(text[starts[-QUOTATION_WORDS] :])

    def _is_in_prompt(self, text: str) -> bool:
        return self._context.find(text, 0, self._prompt_characters) >= 0


def _may_be_name(text: str) -> bool:
    """Return whether a token has a capital. Even "The" or "I" may be the first piece of "Theodore" or "Ivan"."""
    return text != text.lower()
