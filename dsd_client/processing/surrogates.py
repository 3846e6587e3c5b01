"""Replaces lone surrogates, which JSON can express but no tokenizer accepts.

JavaScript clients leave one when they shorten a text in the middle of an emoji, and then resend it with every request.
"""

from typing import Any

NESTED = frozenset({str, list, tuple, dict})
"""The types that can hold a surrogate."""


def replace_surrogates(value: Any) -> Any:
    """Return a string, or a JSON value including its keys, with U+FFFD for each lone surrogate. Other objects are kept."""
    if isinstance(value, str):
        return value if value.isascii() else value.encode("utf-16-le", "surrogatepass").decode("utf-16-le", "replace")
    if isinstance(value, dict):
        return dict(zip(map(replace_surrogates, value), map(replace_surrogates, value.values()), strict=True))
    if isinstance(value, list | tuple) and not NESTED.isdisjoint(map(type, value)):  # Long lists of token ids are skipped.
        return list(map(replace_surrogates, value))
    return value
