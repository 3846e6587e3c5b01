"""Classify a vocabulary, once per tokenizer, to find the tokens that relaxed acceptance treats as key tokens.

A different word is often a paraphrase, but a different digit, operator, negation or name changes the meaning.
speculation/acceptance/importance.py defines how the classes affect the tolerance.
"""

import re
from enum import Enum
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dsd_client.swarm.session.negations import may_negate, negation_starts
from dsd_core.speculation.acceptance.importance import KeyTokens
from dsd_core.speculation.acceptance.zones import SPECIAL
from dsd_core.speculation.ids import TokenId


class TokenClass(Enum):
    """The lexical class of a token's text, which decides whether it is a key token for relaxed acceptance."""

    WORD = "word"
    """Ordinary words and punctuation. This is the only class whose tokens are not key tokens by default."""
    NUMBER = "number"
    """Digits, number words, and the bare space with which many tokenizers start a number."""
    QUANTIFIER = "quantifier"
    """A quantifier counts as fully key against another quantifier, and half as much against a word."""
    OPERATOR = "operator"
    NEGATION = "negation"
    """A negation, or a piece with which one may begin, such as " isn" or " un"."""
    NAME = "name"
    """A keyword or an identifier of a program."""
    STRUCTURE = "structure"
    """Newlines, indentation, brackets, quotes and other characters that are significant to a parser."""
    END = "end"
    """The end-of-text token and the tokenizer's other special tokens."""


def _words(text: str) -> frozenset[str]:
    return frozenset(text.split())


_NUMBERS = _words(
    """zero one two three four five six seven eight nine ten eleven twelve thirteen fourteen fifteen sixteen seventeen eighteen
    nineteen twenty thirty forty fifty sixty seventy eighty ninety hundred hundreds thousand thousands million millions billion
    billions trillion first second third thirds fourth fifth sixth seventh eighth ninth tenth half twice thrice double triple
    quarter quarters dozen dozens"""
)
_QUANTIFIERS = _words("each Each every Every all All both Both First")
_OPERATORS = _words("plus minus times divided multiplied equals percent")
_NAMES = _words(
    """assert async await def del elif else False finally global import lambda None nonlocal raise return self True yield
    int str len range"""
)
_STRUCTURE = re.compile(r"[\n\t(){}\[\]\"“”`#@\\:\ufffd]| {2}|^ ?['’]$")
_IDENTIFIER = re.compile(r"_|[a-z][A-Z]")
_ASSISTANT = re.compile(r"<\Wassistant\W>", re.IGNORECASE)
_PROSE = re.compile(r"[\w\s.,;!?'’“”–-]*[^\W_]?[.,;!?'’“”]*")


def classify(text: str) -> TokenClass:
    """Return the lexical class of a token, given its decoded text."""
    word = text.strip()
    if text in ("", SPECIAL):
        return TokenClass.END
    if word in _QUANTIFIERS:
        return TokenClass.QUANTIFIER
    if text == " " or any(character.isnumeric() for character in word) or word.lower() in _NUMBERS:
        return TokenClass.NUMBER
    if word in _NAMES or _IDENTIFIER.search(word):
        return TokenClass.NAME
    if may_negate(word):
        return TokenClass.NEGATION
    if _STRUCTURE.search(text):
        return TokenClass.STRUCTURE
    is_prose = _PROSE.fullmatch(word) and word != "-" and word.lower() not in _OPERATORS
    return TokenClass.WORD if is_prose else TokenClass.OPERATOR


def token_texts(tokenizer: Any, vocab_size: int) -> NDArray[np.object_]:
    """Return each token's text within a sentence, shape [vocab_size + 1]. Special tokens and unused ids have SPECIAL."""
    # SentencePiece drops the space at the start of a text, so each token is decoded after another.
    anchor = tokenizer.encode("a", add_special_tokens=False)[-1:]
    known = min(vocab_size, len(tokenizer))
    start, *decoded = tokenizer.batch_decode([anchor, *([*anchor, token] for token in range(known))])
    texts = np.array([text.removeprefix(start) for text in decoded] + [SPECIAL] * (vocab_size + 1 - known), object)
    added = getattr(tokenizer, "added_tokens_decoder", {})
    # DeepSeek's tokenizers do not mark the token that starts the assistant's turn as special.
    special = [token for token, entry in added.items() if entry.special or _ASSISTANT.fullmatch(entry.content)]
    for token in (*tokenizer.all_special_ids, *special):
        texts[min(token, vocab_size)] = SPECIAL
    return texts


def key_tokens(tokenizer: Any, vocab_size: int) -> KeyTokens | None:
    """Return a vocabulary's quantifiers and its always-key tokens: all other non-words, and whatever begins a negation.

    Returns None if at least half of the tokens do not decode to valid text on their own.
    """
    texts = token_texts(tokenizer, vocab_size)[:-1]
    if 2 * sum("\ufffd" in text or not text for text in texts) >= min(vocab_size, len(tokenizer)):
        return None
    classes = {TokenId(token): classify(text) for token, text in enumerate(texts)}
    quantifiers = frozenset(token for token, found in classes.items() if found is TokenClass.QUANTIFIER)
    words = frozenset(token for token, found in classes.items() if found is TokenClass.WORD)
    words -= negation_starts(tokenizer)
    return KeyTokens(frozenset(classes) - quantifiers - words, quantifiers)
