"""Reads the value of a JSON text that is still being written."""

import re
from typing import Any

from pydantic_core import from_json

_OPEN_NUMBER = re.compile(r"(?<![\w.+-])(?:-|-?\d[\d.eE+-]*)\Z")
"""Matches a number at the end. One within a string is then held back too, but only until the next character."""
MAX_NUMBER_CHARACTERS = 64
"""How far from the end a number's start is looked for, which keeps the search short in a long text."""


def partial_value(text: str) -> Any:
    """Return what the beginning of a JSON text says so far, or None if that is nothing yet.

    The last string may be unfinished. A number is left out until it has ended, since 4 may become 42.
    """
    number = _OPEN_NUMBER.search(text, max(0, len(text) - MAX_NUMBER_CHARACTERS))
    try:
        return from_json(text[: number.start()] if number else text, allow_partial="trailing-strings")
    except ValueError:
        return None
