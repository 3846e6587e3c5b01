"""Converts MiniMax M3's XML arguments to JSON. The text marks no types, so they come from the tool's schema."""

import json
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from dsd_client.processing.detokenizer import overlap
from dsd_client.processing.output.spelled_tags import unmarked
from dsd_client.processing.output.tool_calls.argument_schema import ArgumentSchema, escaped, must_be_string
from dsd_core.errors import UsageError
from dsd_engine.chat.tool_formats import ITEM, NAMESPACE
from dsd_engine.grammar.cases import Case, accepts

TAG = re.compile(rf"{re.escape(NAMESPACE)}(?P<tag><(?P<closes>/?)(?P<name>[^<>]*)>)")


@dataclass(slots=True)
class _Element:
    """An open element, with the schema's cases for its value and the names and JSON of its children."""

    name: str
    cases: Sequence[Case]
    children: list[tuple[str, str]] = field(default_factory=list)
    closer: str = ""
    """The character that will end its JSON, once that has begun to stream."""

    def opener(self, first_child: str) -> str:
        """Return the bracket that begins the value, or "" if only its later children will tell an array from an object."""
        if first_child != ITEM or (self.cases and not self._of_kind("array")):
            return "{"
        return "[" if self.cases and not self._of_kind("object") else ""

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
            if text == text.strip() and not text.startswith(('"', "[", "{", "NaN", "Infinity", "-Infinity")):
                readings.insert(0, json.loads(text))
        with suppress(UsageError, RecursionError):
            return next((value for value in readings if accepts(self.cases, value)), readings[0])
        return readings[0]

    def _of_kind(self, kind: str) -> list[Case]:
        return [case for case in self.cases if kind in case.kinds]


class NestedArguments:
    """Parses a call's elements. A value streams as soon as its type is certain, and is otherwise emitted at its end."""

    def __init__(self, schema: ArgumentSchema) -> None:
        self.is_complete = False
        self._open = [_Element("", ())]
        with suppress(UsageError, RecursionError):
            self._open[0].cases = [case for case in schema.cases if "object" in case.kinds]

    def take(self, held: str) -> tuple[str, str]:
        emitted = ""
        while tag := TAG.search(held):
            if not tag["closes"]:
                emitted += self._begin(tag["name"])
            elif len(self._open) == 1:
                self.is_complete = True
                return emitted + (self._open[0].closer or "{}"), held[tag.start("tag") :]
            else:
                emitted += self._close(unmarked(held[: tag.start()]))
            held = held[tag.end() :]
        fragment, held = self._more_text(held)
        return emitted + fragment, held

    @property
    def _parent_streams(self) -> bool:
        """Whether all JSON before the innermost element's value has been emitted."""
        return all(element.closer for element in self._open[:-1])

    def _begin(self, name: str) -> str:
        """Open a child of the innermost element, and return the JSON that precedes its value."""
        parent, sign = self._open[-1], ", "
        if not parent.children and self._parent_streams:
            sign = parent.opener(name) if len(self._open) > 1 else "{"
            parent.closer = {"{": "}", "[": "]", "": ""}[sign]
        self._open.append(parent.child(name))
        return {"}": f"{sign}{json.dumps(name)}: ", "]": sign, "": ""}[parent.closer]

    def _more_text(self, held: str) -> tuple[str, str]:
        """Consume the certain text of the innermost element, if that is a string."""
        element = self._open[-1]
        text = held[: held.find(NAMESPACE) if NAMESPACE in held else len(held) - overlap(held, NAMESPACE)]
        is_leaf = len(self._open) > 1 and not element.children
        if not (is_leaf and self._parent_streams and (element.closer or must_be_string(element.cases, text))):
            return "", held
        opening, element.closer = "" if element.closer else '"', '"'
        return opening + escaped(text), held[len(text) :]

    def _close(self, text: str) -> str:
        """Finish the innermost element, and return the rest of its JSON unless its parent has to wait."""
        element = self._open.pop()
        rest = f'{escaped(text)}"' if element.closer == '"' else element.closer or element.as_json(text)
        self._open[-1].children.append((element.name, rest))
        return rest if self._open[-1].closer else ""
