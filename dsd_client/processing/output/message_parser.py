"""Reads a completion that is a series of messages, each with a header that says whether it is reasoning, content or a call."""

from abc import ABC, abstractmethod
from collections.abc import Collection
from enum import Enum, auto

from dsd_client.processing.detokenizer import overlap
from dsd_client.processing.output.output_parts import OutputPart, ReasoningDelta
from dsd_client.processing.output.tool_calls.arguments import JsonObject
from dsd_client.processing.output.tool_calls.parser import ToolCallFragment

MAX_HEADER_CHARS = 512
"""The length beyond which a header without its end is taken for content."""


class MessagePart(Enum):
    HEADER = auto()
    REASONING = auto()
    CONTENT = auto()
    CALL = auto()


class MessageParser(ABC):
    """An incremental parser of messages. `tools` holds the names that may be called, or is None if none may."""

    END: str
    """The tag that ends a message."""

    def __init__(self, tools: Collection[str] | None, *, is_thinking: bool, in_content: bool = False) -> None:
        self.calls = 0
        self.held = ""
        self._tools = tools
        self._part = MessagePart.REASONING if is_thinking else MessagePart.CONTENT if in_content else MessagePart.HEADER
        self._arguments = JsonObject()
        self._has_content = in_content

    @property
    def is_thinking(self) -> bool:
        return self._part is MessagePart.REASONING

    def push(self, text: str) -> list[OutputPart]:
        self.held += text
        parts = list[OutputPart]()
        while True:
            before = self._part
            parts += self._read_header() if before is MessagePart.HEADER else self._read_body()
            if self._part is before:
                return parts

    def flush(self) -> list[OutputPart]:
        """Return what was held back as the possible start of a tag. A header that was cut off is dropped."""
        rest, self.held = self.held, ""
        return [] if self._part is MessagePart.HEADER else self._body(rest)

    @abstractmethod
    def _read_header(self) -> list[OutputPart]:
        """Consume a header from `held` and start its body, unless more input is needed."""

    def _start_call(self, name: str) -> list[OutputPart]:
        self._part, self._arguments = MessagePart.CALL, JsonObject()
        self.calls += 1
        return [ToolCallFragment.start(self.calls - 1, name)]

    def _start_content(self) -> list[OutputPart]:
        self._part = MessagePart.CONTENT
        return ["\n\n"] if self._has_content else []

    def _read_body(self) -> list[OutputPart]:
        body, has_ended, rest = self.held.partition(self.END)
        certain = len(body) if has_ended else len(body) - overlap(body, self.END)
        parts, self.held = self._body(body[:certain]), rest if has_ended else body[certain:]
        if has_ended:
            self._part = MessagePart.HEADER
        return parts

    def _body(self, text: str) -> list[OutputPart]:
        if not text:
            return []
        if self._part is MessagePart.CALL:
            fragment = "" if self._arguments.is_complete else self._arguments.take(text)[0]
            return [ToolCallFragment(self.calls - 1, fragment)] if fragment else []
        self._has_content |= self._part is MessagePart.CONTENT
        return [ReasoningDelta(text) if self.is_thinking else text]
