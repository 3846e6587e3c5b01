"""The argument format of LFM2 and 2.5, which write a tool call as Python code: `name(city="Oslo", days=3)`."""

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any


@dataclass(frozen=True, slots=True)
class Pythonic:
    """Keyword arguments whose values are literals of Python or JSON. Models may use either quotation mark."""

    quote: str = '"'
    """The quotation mark that the template writes."""
    is_verbatim: bool = field(default=False, compare=False)
    """Whether the template puts a string between the marks without escaping it."""

    def written(self, arguments: Mapping[str, Any]) -> str:
        return ", ".join(f"{name}={self._literal(value)}" for name, value in arguments.items())

    def for_template(self, arguments: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return the arguments with the escapes that the template omits, so that no string can pose as further arguments."""
        if not self.is_verbatim:
            return arguments
        special = re.compile(rf"[\\{self.quote}]")
        return {name: special.sub(r"\\\g<0>", each) if isinstance(each, str) else each for name, each in arguments.items()}

    def _literal(self, value: Any) -> str:
        if value is None or isinstance(value, bool):
            return str(value)
        literal = json.dumps(value, ensure_ascii=False)
        return single_quoted(literal) if isinstance(value, str) and self.quote == "'" else literal


def single_quoted(literal: str) -> str:
    """Convert a JSON string to Python's literal with single quotes."""
    changed = {'\\"': '"', "'": "\\'"}
    return "'" + re.sub(r"\\.|'", lambda found: changed.get(found[0], found[0]), literal[1:-1]) + "'"
