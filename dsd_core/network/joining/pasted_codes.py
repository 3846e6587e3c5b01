"""Finds a join code or token in what a messenger has made of it. Its checksum tells whether a reading is the right one."""

import re
import unicodedata
from contextlib import suppress

from dsd_core.errors import UsageError
from dsd_core.network.joining.join_code import JoinCode
from dsd_core.network.joining.join_token import JoinToken
from dsd_core.system.pasted_text import without_invisible

_TOKEN_START = re.compile(r"(?<![A-Za-z0-9])[Dd]sd1(?=A)")
_CODE = re.compile(r"(?<![^\W_])(?<![@.-])((?:[^\W_]{5}-){3}[^\W_]{6})(@[\w.:\[\]-]*[A-Za-z0-9\]])?(?![^\W_]|[@-]|[.:]\w)")
_DASHES = str.maketrans({"\u2010": "-", "\u2013": "-", "\u2212": "-", "\u2014": "--"})
"""Undoes automatic corrections."""
_FOREIGN = re.compile(r"[^A-Za-z0-9_-]+")
_EDGES = re.compile(r"^[^\w@:\[]+|[^\w@:\]-]+$")


def unwrapped(text: str) -> str:
    """Return a value of `--join` without the quotes, markup, punctuation and words around its code or token."""
    text = unicodedata.normalize("NFKC", without_invisible(text)).strip()
    plain = text.translate(_DASHES)
    if len(parts := _TOKEN_START.split(plain)) == 2:
        words = _FOREIGN.split(parts[1])
        for body in (words[0], "".join(words)):  # Other words may follow it, or it may be broken into lines.
            for token in (body, body.removesuffix("_"), body.removesuffix("__")):
                with suppress(UsageError):
                    JoinToken.decode(f"dsd1{token}")
                    return f"dsd1{token}"
    elif len(codes := _CODE.findall(plain)) == 1 and (codes[0][1] or "@" not in plain):
        with suppress(UsageError):
            return f"{JoinCode.parse(codes[0][0]).encode()}{codes[0][1]}"
    bare = _EDGES.sub("", text)
    return bare if JoinCode.looks_like_one(bare) or JoinToken.looks_like_one(bare) else text
