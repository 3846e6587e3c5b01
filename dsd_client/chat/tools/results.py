"""Turns what a tool has returned or raised into the text that the model reads.

A result is never written with `str` or `repr`, which abridge arrays and hide the content of most objects.
"""

import sqlite3
from collections.abc import Iterator, Mapping, Sequence, Set, ValuesView
from fractions import Fraction
from itertools import islice
from typing import Any

import numpy as np
from pydantic_core import PydanticSerializationError, to_json

from dsd_core.errors import UsageError

MAX_ITEMS = 1_000_000
"""The most items that are read from an iterator, which may be endless. Each takes at least two tokens of the context."""
AS_TEXT = "mMgG"
"""NumPy's codes of times and long doubles. `tolist` gives a bare count of nanoseconds for the one, and leaves the other."""
CONVERT_IT = "return a string, or data that JSON can hold"


class UnfitResult(UsageError):
    """A tool's result cannot reach the model whole. Only the tool's author can mend that."""

    code = UsageError.code


def result_text(result: Any, tool: str) -> str:
    """Return a string as it is, and anything else as JSON. Raises UnfitResult, or what the result's own iterators raise."""
    if isinstance(result, str):
        return result
    try:
        expanded = _expanded(result)
        if isinstance(result, bytes) and isinstance(expanded, str):
            return expanded
        return _json(expanded)
    except RecursionError:
        raise UnfitResult(f"the result of the tool {tool} contains itself, or is nested too deeply", CONVERT_IT) from None
    except UnfitResult as error:
        raise UnfitResult(f"the result of the tool {tool} {error.cause}", error.remedy) from None


def error_text(error: BaseException) -> str:
    """Return the class and the message of an exception, or of each one in a group such as a TaskGroup's."""
    if isinstance(error, BaseExceptionGroup):
        return "\n".join(map(error_text, error.exceptions))
    return f"Error: {type(error).__name__}: {error}".removesuffix(": ")


def _expanded(value: Any) -> Any:
    """Return containers, iterators and NumPy's values as lists, dicts and scalars. All else is left to pydantic."""
    match value:
        case None | str() | int() | float() | bytearray():
            return value
        case bytes():
            return value if _is_utf_8(value) else repr(value)
        case Fraction():
            return str(value)
        case BaseException():  # as from `asyncio.gather` with `return_exceptions`
            return error_text(value)
        case np.ndarray() | np.generic():
            return _expanded(_from_numpy(value))
        case sqlite3.Row():
            return _expanded(_from_row(value))
        case Mapping():
            return {_key(key): _expanded(member) for key, member in value.items()}
        case Iterator() | Sequence() | Set() | ValuesView():
            items = list(islice(value, MAX_ITEMS + 1))
            if len(items) > MAX_ITEMS:
                raise UnfitResult(f"has over {MAX_ITEMS:,} items", "return fewer")
            return [_expanded(item) for item in items]
    return value


def _json(expanded: Any) -> str:
    unknown: list[str] = []

    def convert(value: Any) -> Any:
        """Expand a value that pydantic does not know, such as an array within a dataclass."""
        if (converted := _expanded(value)) is value:
            unknown.append(type(value).__name__)
            return None
        return converted

    try:
        text = to_json(expanded, fallback=convert).decode()
    except PydanticSerializationError as error:
        reason = str(error).partition("\n")[0]
        raise UnfitResult(f"has no JSON form ({reason})", CONVERT_IT) from None
    if unknown:
        raise UnfitResult(f"has a value of type {unknown[0]}, which JSON cannot hold", CONVERT_IT)
    return text


def _from_numpy(value: Any) -> Any:
    if value.dtype.names:
        return {name: value[name] for name in value.dtype.names}
    return value.astype(str).tolist() if value.dtype.char in AS_TEXT else value.tolist()


def _from_row(row: sqlite3.Row) -> Any:
    """Return a row's values by their columns, or as pairs if a join has repeated a column's name."""
    pairs = list(zip(row.keys(), row, strict=True))
    return dict(pairs) if len(dict(pairs)) == len(pairs) else pairs


def _key(key: Any) -> Any:
    return _from_numpy(key) if isinstance(key, np.generic) else key


def _is_utf_8(data: bytes) -> bool:
    return data.decode(errors="ignore").encode() == data
