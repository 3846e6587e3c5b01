"""Checks untrusted grammars before llguidance compiles them, since a running compilation cannot be interrupted.

llguidance's own limits stop everything in a second or two, except for `multipleOf`. JSON schemas must therefore be separate
subgrammars, where they can be inspected.
"""

import json
import re
from collections.abc import Iterator, Mapping
from decimal import Decimal
from math import prod
from typing import Any, NoReturn

from dsd_core.errors import UsageError
from dsd_core.speculation.sampling.target import MAX_GRAMMAR_CHARS

MAX_REMAINDERS = 10_000
"""The maximum number of remainders that llguidance may track for `multipleOf`: 10,007 take 0.07 s, 1,000,003 take 20 s."""
MAX_SUBGRAMMARS = 256
"""The maximum number of subgrammars in a grammar."""
JOINING = frozenset({"anyOf", "oneOf", "$ref"})
"""Keywords that intersect subschemas with sibling keywords, as `allOf` always does. Their remainder counts then multiply."""
REFUSED_DIRECTIVES = {
    "%import": "write out the imported rules",
    "%json": 'append {"name": "part", "json_schema": ...} to `grammars`, and write @part instead',
    "%lark": 'append {"name": "part", "lark_grammar": ...} to `grammars`, and write @part instead',
    "%regex": "write a regular expression between slashes instead",
}
"""The Lark directives that import or embed content which this module does not inspect, each with its remedy."""
DIRECTIVE_PATTERN = re.compile(rf"({'|'.join(REFUSED_DIRECTIVES)})\b")


def require_safe_grammar(text: str) -> None:
    """Raise UsageError if a grammar is malformed or would take too long to compile."""
    if len(text) > MAX_GRAMMAR_CHARS:
        raise UsageError(f"the schema has {len(text)} characters, over the limit of {MAX_GRAMMAR_CHARS}", "shorten it")
    try:
        grammar = json.loads(text, parse_constant=_refuse)
    except (ValueError, RecursionError):
        raise UsageError("the grammar is not valid JSON", "send it in llguidance's format") from None
    parts = grammar.get("grammars") if isinstance(grammar, dict) else None
    if (
        not isinstance(parts, list)
        or not 0 < len(parts) <= MAX_SUBGRAMMARS
        or not all(isinstance(part, dict) for part in parts)
    ):
        raise UsageError(f"the grammar does not have 1 to {MAX_SUBGRAMMARS} parts", "send it in llguidance's format")
    for part in parts:
        if found := DIRECTIVE_PATTERN.search(str(part.get("lark_grammar"))):
            directive = found[0]
            raise UsageError(f"the grammar uses {directive}, which is not supported", REFUSED_DIRECTIVES[directive])
        require_small_multiples(part.get("json_schema"))


def require_small_multiples(schema: Any) -> None:
    remainders, joins = set[int](), False
    for part in objects_in(schema):
        joins |= "allOf" in part or (len(part) > 1 and not JOINING.isdisjoint(part))
        value = part.get("multipleOf")
        if isinstance(value, int | float) and not isinstance(value, bool):
            remainders.add(_remainders(value))
    worst = prod(remainders) if joins else max(remainders, default=1)
    if worst > MAX_REMAINDERS:
        raise UsageError("the schema's multipleOf is too large", f"keep it, and any combined ones, within {MAX_REMAINDERS}")


def _remainders(multiple: float) -> int:
    """Count the remainders needed for a `multipleOf`. The decimal point is ignored, so 0.25 needs 25."""
    _, digits, exponent = Decimal(repr(multiple)).normalize().as_tuple()
    assert isinstance(exponent, int), "JSON has no infinity"
    return int("".join(map(str, digits)) + "0" * max(0, exponent))


def objects_in(value: Any) -> Iterator[Mapping[str, Any]]:
    """Yield every object nested in a JSON value, since a `$ref` may point to any of them."""
    waiting = [value]
    while waiting:
        each = waiting.pop()
        if isinstance(each, dict):
            yield each
            waiting += each.values()
        elif isinstance(each, list):
            waiting += each


def _refuse(constant: str) -> NoReturn:
    raise ValueError(f"{constant} is not valid JSON")
