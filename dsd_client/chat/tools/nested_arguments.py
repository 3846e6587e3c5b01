"""Converts MiniMax M3's XML arguments to JSON. The text marks no types, so they come from the tool's schema."""

import json
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from dsd_client.chat.tools.argument_schema import ArgumentSchema
from dsd_core.chat.tool_formats import ITEM, NAMESPACE
from dsd_core.errors import UsageError
from dsd_core.grammar.cases import Case, accepts

TAG = re.compile(rf"{re.escape(NAMESPACE)}(?P<tag><(?P<closes>/?)(?P<name>[^<>]*)>)")


@dataclass(slots=True)
class _Element:
    """An open element, with the schema's cases for its value and the JSON of its finished children."""

    name: str
    cases: Sequence[Case]
    children: list[tuple[str, str]] = field(default_factory=list)

    def child(self, name: str) -> "_Element":
        try:
            if name == ITEM and (arrays := self._of_kind("array")):
                return _Element(name, [each for case in arrays for each in case.item(len(self.children))])
            objects = self._of_kind("object")
            declaring = [case for case in objects if name in case.names] or objects
            return _Element(name, [each for case in declaring for each in case.member(name)])
        except (UsageError, RecursionError):  # The schema's budget of steps is spent.
            return _Element(name, ())

    def as_json(self, text: str) -> str:
        """Return the value, given the text before the closing tag."""
        if not self.children:
            return json.dumps(self._leaf(text), ensure_ascii=False)
        if all(name == ITEM for name, _ in self.children) and (self._of_kind("array") or not self.cases):
            return f"[{', '.join(value for _, value in self.children)}]"
        return "{" + ", ".join(f"{json.dumps(name)}: {value}" for name, value in self.children) + "}"

    def _leaf(self, text: str) -> Any:
        """Return the first reading of `text` that the schema allows. A scalar goes before a string that spells it."""
        readings: list[Any] = [text] if text else ["", [], {}, None]
        with suppress(ValueError):
            if text == text.strip() and not text.startswith(('"', "[", "{", "NaN")):
                readings.insert(0, json.loads(text))
        with suppress(UsageError, RecursionError):
            return next((value for value in readings if accepts(self.cases, value)), readings[0])
        return readings[0]

    def _of_kind(self, kind: str) -> list[Case]:
        return [case for case in self.cases if kind in case.kinds]


class NestedArguments:
    """Parses a call's elements, and emits each argument as JSON once it is complete."""

    def __init__(self, schema: ArgumentSchema) -> None:
        self.is_complete = False
        self._open = [_Element("", ())]
        self._count = 0
        with suppress(UsageError, RecursionError):
            self._open[0].cases = [case for case in schema.cases if "object" in case.kinds]

    def take(self, held: str) -> tuple[str, str]:
        emitted = ""
        while tag := TAG.search(held):
            if not tag["closes"]:
                self._open.append(self._open[-1].child(tag["name"]))
            elif len(self._open) == 1:
                self.is_complete = True
                return emitted + ("}" if self._count else "{}"), held[tag.start("tag") :]
            else:
                emitted += self._close(held[: tag.start()])
            held = held[tag.end() :]
        return emitted, held

    def _close(self, text: str) -> str:
        """Finish the innermost element, and return its JSON if it is a whole argument."""
        element = self._open.pop()
        if len(self._open) > 1:
            self._open[-1].children.append((element.name, element.as_json(text)))
            return ""
        self._count += 1
        return f"{', ' if self._count > 1 else '{'}{json.dumps(element.name)}: {element.as_json(text)}"
