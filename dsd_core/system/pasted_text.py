"""Cleans names and codes that were copied from a web page or a chat program."""

import unicodedata

_BLANK_MARKS = frozenset(map(chr, (0x34F, 0x3164, 0xFFA0, *range(0xFE00, 0xFE10))))
"""Invisible characters that are not format characters: the grapheme joiner, Hangul fillers and variation selectors."""


def without_invisible(text: str) -> str:
    """Remove the characters that show nothing, such as zero-width spaces, soft hyphens and direction marks."""
    return "".join(each for each in text if unicodedata.category(each) != "Cf" and each not in _BLANK_MARKS)
