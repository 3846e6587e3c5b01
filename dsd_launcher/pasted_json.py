"""Recovers JSON in ASCII from what mail programs, chats and editors make of it."""

import json
import quopri
import re
from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from contextlib import suppress
from itertools import accumulate, chain, combinations, islice, pairwise
from typing import Any

from dsd_core.system.pasted_text import without_invisible
from dsd_core.system.written_text import decode

MAX_PARSED_BYTES = 4 << 20
"""Bounds the search to about a second. A backup of 2 kB gets 2,000 readings."""
_TYPOGRAPHY = str.maketrans({**dict.fromkeys("“”„", '"'), **dict.fromkeys("\xa0\u202f", " "), "\u2013": "-", "\u2014": "--"})
_STRING = re.compile(r'"(?:[^"\\]|\\.)*+"?')
_ENCODED_BYTES = re.compile(r'"(dsd1[\w-]*|[0-9a-f]*)"')


class BrokenLine(ValueError):
    """The text stops being JSON in the line `number`, counted from 1."""

    def __init__(self, number: int) -> None:
        self.number = number


def readings(content: bytes, first_key: str) -> Iterator[Any]:
    """Yield what the object that starts with `first_key` may have been, the likeliest first. Raises ValueError.

    The `>` of quoted lines and the text around the object are dropped. A wrapped line may have been broken at a
    space or within a word, so only the caller's checksum can choose among the readings.
    """
    lines = [line.lstrip("> \t").rstrip() for line in _text(content).splitlines()]
    text, ends = "".join(lines), list(accumulate(map(len, lines)))
    if (start := re.search(rf'\{{\s*"{first_key}"', text) or re.search(r'\{\s*"', text)) is None:
        return
    try:
        _, end = json.JSONDecoder().raw_decode(text, start.start())
    except json.JSONDecodeError as error:
        raise BrokenLine(1 + bisect_right(ends, min(error.pos, len(text) - 1))) from None
    words = (found for found in _STRING.finditer(text, start.start(), end) if not _ENCODED_BYTES.fullmatch(found[0]))
    breaks = sorted({at for found in words for at in ends[bisect_right(ends, found.start()) : bisect_left(ends, found.end())]})
    choices = chain.from_iterable(combinations(breaks, count) for count in range(len(breaks) + 1))
    for spaces in islice(choices, max(1, MAX_PARSED_BYTES // len(text))):
        with suppress(ValueError):  # The break was within an escape.
            yield json.loads(" ".join(text[a:b] for a, b in pairwise((start.start(), *spaces, end))))


def _text(content: bytes) -> str:
    if re.search(rb"=\r?\n", content):  # the source of an e-mail
        content = quopri.decodestring(content)
    # The JSON is ASCII, so a wrong guess of the code page can garble only the text around it.
    return without_invisible(decode(content, "cp1252")).translate(_TYPOGRAPHY)
