"""Machine names. A peer chooses its own, so a name is cleaned on arrival and never serves as an identity."""

import re
import unicodedata
from collections import Counter
from collections.abc import Mapping

MAX_NAME_CHARACTERS = 40
"""The limit is long enough for usual host names and GPU models, and short enough for one line of a phone's screen."""
MAX_MARKS = 2
"""The most combining marks on one character. Taller stacks are drawn over neighbouring lines."""
ID_CHARACTERS = 6
"""The length of the peer id prefix that tells similar names apart."""

_BLANK_LETTERS = "\u115f\u1160\u2800\u3164\uffa0"
"""Characters that Unicode counts as letters or symbols, although they draw nothing."""
_PLAIN_NAME = re.compile(r"[A-Za-z0-9 ._'-]+")
_LOOKALIKES = str.maketrans("i10", "llo", " ._'-")


def clean_name(text: str) -> str:
    """Return `text` as one short line of visible characters, without controls, bidi overrides or zero-width characters."""
    kept: list[str] = []
    marks = MAX_MARKS
    for character in text:
        if character.isspace() or character in _BLANK_LETTERS:
            kept.append(" ")
            marks = MAX_MARKS  # A mark needs a base character.
        elif unicodedata.category(character).startswith("M"):
            marks += 1
            if marks <= MAX_MARKS:
                kept.append(character)
        elif character.isprintable():
            kept.append(character)
            marks = 0
    name = " ".join("".join(kept).split())
    return name if len(name) <= MAX_NAME_CHARACTERS else name[: MAX_NAME_CHARACTERS - 3].rstrip() + "..."


def distinct_names(names: Mapping[str, str]) -> dict[str, str]:
    """Map peer ids to names for display. A name that could pass for another gets the start of its id: "desk #k3v7qa".

    That applies to names that look alike, and to any with unusual characters, since other scripts have copies of Latin letters.
    """
    alike = Counter(map(_skeleton, names.values()))
    return {
        peer: name if _PLAIN_NAME.fullmatch(name) and alike[_skeleton(name)] == 1 else with_id(name, peer)
        for peer, name in names.items()
        if name
    }


def with_id(name: str, peer: str) -> str:
    return f"{name} #{peer[:ID_CHARACTERS]}"


def is_shown_name(text: str) -> bool:
    """Return whether `text` has one of the two forms that `distinct_names` returns."""
    name, _, start_of_id = text.rpartition(" #")
    if name and len(start_of_id) == ID_CHARACTERS:
        return len(name) <= MAX_NAME_CHARACTERS
    return len(text) <= MAX_NAME_CHARACTERS and _PLAIN_NAME.fullmatch(text) is not None


def _skeleton(name: str) -> str:
    return name.lower().translate(_LOOKALIKES).replace("rn", "m").replace("vv", "w")
