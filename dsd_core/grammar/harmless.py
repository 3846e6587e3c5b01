"""What a grammar may hold before llguidance sees it. It comes from strangers, and nothing stops a compile that has begun.

llguidance has limits of its own, which end all but one thing within a second: `multipleOf` obeys none. So schemas stand in
parts of their own, where they can be read.
"""

import json
import re
from collections.abc import Iterator, Mapping
from decimal import Decimal
from math import prod
from typing import Any, NoReturn

from dsd_core.decoding.choice.target import LONGEST_GRAMMAR
from dsd_core.errors import UsageError

MOST_REMAINDERS = 10_000
"""The most remainders by which llguidance tells the multiples of a schema: 10,007 of them take 0.07 s, 1,000,003 take 20."""
MOST_PARTS = 256
"""The most parts of a grammar."""
JOINING = frozenset({"anyOf", "oneOf", "$ref"})
"""Keywords that join schemas to what stands beside them. `allOf` always does. Then their remainders multiply."""
EMBEDDED = re.compile(r"%(json|regex|lark|import)\b")


def require_harmless(text: str) -> None:
    """Raises UsageError for a grammar that would take too long to compile, or that is none."""
    if len(text) > LONGEST_GRAMMAR:
        raise UsageError(f"the schema has {len(text)} characters, and {LONGEST_GRAMMAR} is the most; leave some of it out")
    try:
        grammar = json.loads(text, parse_constant=_refuse)
    except (ValueError, RecursionError):
        raise UsageError("the grammar is no JSON; send one as llguidance writes it") from None
    parts = grammar.get("grammars") if isinstance(grammar, dict) else None
    if not isinstance(parts, list) or not 0 < len(parts) <= MOST_PARTS or not all(isinstance(part, dict) for part in parts):
        raise UsageError(f"the grammar does not have 1 to {MOST_PARTS} parts; send one as llguidance writes it")
    for part in parts:
        if EMBEDDED.search(str(part.get("lark_grammar"))):
            raise UsageError("the grammar has a schema within its rules; give that a part of its own")
        require_small_multiples(part.get("json_schema"))


def require_small_multiples(schema: Any) -> None:
    remainders, joins = set[int](), False
    for part in objects_in(schema):
        joins |= "allOf" in part or (len(part) > 1 and not JOINING.isdisjoint(part))
        value = part.get("multipleOf")
        if isinstance(value, int | float) and not isinstance(value, bool):
            remainders.add(_remainders(value))
    worst = prod(remainders) if joins else max(remainders, default=1)
    if worst > MOST_REMAINDERS:
        raise UsageError(f"the schema's multipleOf is too large; {MOST_REMAINDERS} is the most, also of several together")


def _remainders(multiple: float) -> int:
    """Of 0.25 there are 25: the point only moves."""
    _, digits, exponent = Decimal(repr(multiple)).normalize().as_tuple()
    assert isinstance(exponent, int), "JSON has no infinity"
    return int("".join(map(str, digits)) + "0" * max(0, exponent))


def objects_in(value: Any) -> Iterator[Mapping[str, Any]]:
    """All that are in a JSON value: references may lead anywhere."""
    waiting = [value]
    while waiting:
        each = waiting.pop()
        if isinstance(each, dict):
            yield each
            waiting += each.values()
        elif isinstance(each, list):
            waiting += each


def _refuse(constant: str) -> NoReturn:
    raise ValueError(f"{constant} is no JSON")
