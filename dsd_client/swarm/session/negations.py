"""Recognises the tokens with which an English negation can begin, be it a word, a contraction or a prefix.

Relaxed acceptance decides one token at a time, so it has to stop at " isn" or " un", before the word is complete.
"""

import re
from itertools import product
from typing import Any

from dsd_core.speculation.ids import TokenId

_WORDS = """no nope not nor never none neither nothing nobody nowhere without cannot except unless less fewer hardly barely
scarcely rarely seldom"""
_STEMS = "ain aren can couldn didn doesn don hadn hasn haven isn mightn mustn needn shan shouldn wasn weren won wouldn"
"""The stems before a contraction's apostrophe. Some of these are also words of their own, which no token reveals."""
_PREFIXES = "un non dis mis anti in im il ir"
_CUT_PREFIXES = frozenset(("u", "n", "d", "di", "m", "mi", "ant", "i"))
"""A vocabulary may end a token within a prefix, as in " d", "ish", "onest"."""
_APOSTROPHES = ("'", "’", "")
_SPELLINGS = (*_WORDS.split(), *(f"{stem}{apostrophe}t" for stem in _STEMS.split() for apostrophe in _APOSTROPHES))
_PIECES = frozenset((*_SPELLINGS, *_STEMS.split(), "t", "nt"))

_NEGATIVE_AFFIX = re.compile(r"un|non|dis|mis|anti|in|im(?:[bmp]|$)|il(?:l|$)|ir(?:r|$)|de$|.*less(?:ly|ness)?$")
"""Matches a word, or its first piece, that may have a negative prefix or suffix. Vocabularies cut "impossible" anywhere."""
_LOOKALIKE = re.compile(
    r"under(?:st[ao]|$)|unique|unit[eys]?$|univers|until|discover|discuss|display|distan[ct]|distribut|mission|includ|increas"
    r"|indicat|individual|industr|influen|informati|ingredient|initial|innovat|inside|insight|inspir|instance|instead|intellig"
    r"|interact|interest|intern|into$|introduc|invest|involv|immediate|impact|implement|importan|improv|illustrat"
)
"""Matches frequent words that only seem to have a negative prefix. Any other such word merely stays exact."""
_WORD = re.compile(r"[a-z]+")


def may_negate(text: str) -> bool:
    """Return whether a token's text has a negation, a piece of a contraction, or a word that may have a negative affix."""
    if text.strip().lower() in _CUT_PREFIXES:
        return True
    words = _WORD.findall(text.lower())
    return any(word in _PIECES or (_NEGATIVE_AFFIX.match(word) and not _LOOKALIKE.match(word)) for word in words)


def negation_starts(tokenizer: Any) -> frozenset[TokenId]:
    """Return the tokens with which `tokenizer` begins a negation or a prefix, such as " must" if it has none for " mustn".

    Later pieces and capitals need no entry, because the zones keep them exact.
    """
    starts = set()
    # After a line break, a word has the pieces that it also has after a bracket or an asterisk.
    for before, word in product(" \n", (*_SPELLINGS, *_PREFIXES.split())):
        tokens = tokenizer.encode(before + word, add_special_tokens=False)
        starts.add(next((token for token in tokens if tokenizer.decode([token]).strip()), None))
    return frozenset(token for token in starts if token is not None)
