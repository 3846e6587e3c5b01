"""Bounds on the lists and the nesting of a request, for all routes. They are checked on parsed JSON, before any validation.

Validating a value costs up to a hundred times as much as parsing it, and templates and grammars recurse into it. A field's own
bound, such as that of `tools`, may be lower.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from itertools import chain
from typing import Any

from dsd_client.chat.messages import InvalidRequest

MAX_INLINE_BYTES = 128 << 10
"""The largest body that is validated on the event loop, which takes 20 ms if it is all tiny messages."""
MAX_DEPTH = 128
"""The most levels of lists and objects in a field. A schema takes two for each of its own, and Python's stack several."""
MAX_MEMBERS = 8192
"""The most members of an object. The largest real ones are the `$defs` of a schema."""


@dataclass(frozen=True, slots=True)
class Bounds:
    items: int
    """The most items of one list."""
    values: int
    """The most items and members of all lists and objects together."""


USUAL = Bounds(items=32_768, values=262_144)
"""The bounds of most fields. They admit 10,000 steps of an agent, which exceed any context length."""
LONG = Bounds(items=2_097_152, values=2_097_152)
"""The bounds of token ids, texts to embed and an imported chat's origins, which cost little more to validate than to parse."""


class ValueCounter:
    """Bounds the values of a JSON text while it arrives, for a body that is too large to be parsed first."""

    def __init__(self, bounds: Bounds) -> None:
        self._limit = bounds.values
        self._values = 0
        self._is_in_string = False
        self._open_escape = b""
        """The backslash at the end of the last chunk, if it escapes the first byte of the next."""

    def feed(self, chunk: bytes) -> None:
        """Count the commas and opening brackets outside strings. Raises InvalidRequest once they exceed the bound."""
        plain = (self._open_escape + chunk).replace(b"\\\\", b"").replace(b'\\"', b"")
        self._open_escape = b"\\" if plain.endswith(b"\\") else b""
        pieces = plain.split(b'"')
        structure = b"".join(pieces[self._is_in_string :: 2])
        self._is_in_string ^= len(pieces) % 2 == 0
        self._values += sum(map(structure.count, (b",", b"[", b"{")))
        if self._values > self._limit:
            raise InvalidRequest(f"the request has more than {self._limit} JSON values", None, "send fewer")


def require_bounded(body: Mapping[str, Any], long_fields: Collection[str] = ()) -> None:
    """Raise InvalidRequest, which names the field, if a body exceeds its bounds. Each of `long_fields` has its own."""
    if len(body) > MAX_MEMBERS:
        raise InvalidRequest(f"the request has {len(body)} fields, but the limit is {MAX_MEMBERS}", None, "send fewer")
    usual_values = 0
    for name, value in body.items():
        if name.lower() in long_fields:
            _count_values(name, value, LONG, 0)
        elif isinstance(value, list | dict):
            usual_values = _count_values(name[:64], value, USUAL, usual_values)


def _count_values(name: str, value: Any, bounds: Bounds, counted: int) -> int:
    """Return `counted` plus the values within the field `name`. A level is measured before it is read."""
    level = [value]
    for _ in range(MAX_DEPTH + 1):
        lists = [each for each in level if type(each) is list]
        objects = [each for each in level if type(each) is dict]
        if not (lists or objects):
            return counted
        if (items := max(map(len, lists), default=0)) > bounds.items:
            raise InvalidRequest(f"{name} has a list of {items} items, but the limit is {bounds.items}", name, "send fewer")
        if (members := max(map(len, objects), default=0)) > MAX_MEMBERS:
            cause = f"{name} has an object of {members} members, but the limit is {MAX_MEMBERS}"
            raise InvalidRequest(cause, name, "send fewer")
        counted += sum(map(len, lists)) + sum(map(len, objects))
        if counted > bounds.values:
            raise InvalidRequest(f"{name} takes the request beyond {bounds.values} JSON values", name, "send fewer")
        level = [*chain.from_iterable(lists), *chain.from_iterable(map(dict.values, objects))]
    raise InvalidRequest(f"{name} has more than {MAX_DEPTH} levels of lists and objects", name, "make it flatter")
