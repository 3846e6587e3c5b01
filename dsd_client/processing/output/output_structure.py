"""The structure of an output: which parts stop strings apply to, and what a finished output must validate against."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from dsd_client.processing.detokenizer import StopScanner
from dsd_client.processing.output.output_format import OutputFormat
from dsd_client.processing.output.output_parser import OutputParser, OutputPart, text_in
from dsd_client.processing.output.tool_calls.parser import ToolCallFragment
from dsd_client.processing.results import Token
from dsd_core.errors import UsageError
from dsd_engine.grammar.schema import Schema, is_valid


@dataclass(frozen=True, slots=True)
class OutputStructure:
    """The expected output: reasoning and tool calls in the format `form`, and content that matches `schema`, if given."""

    form: OutputFormat = field(default_factory=OutputFormat)
    tools: Mapping[str, Schema] = field(default_factory=dict)
    schema: Schema | None = None
    grammar: str | None = field(default=None, kw_only=True, repr=False)
    """The grammar that enforces this structure and nothing else, so that it leaves prose and reasoning free."""
    is_infill: bool = field(default=False, kw_only=True)
    """Whether the output fills a gap in a file."""
    reserves_answer: bool = field(default=True, kw_only=True)
    """Whether reasoning is closed while the token limit still leaves room for the answer; see `keeps_reserve`."""

    @property
    def has_schemas(self) -> bool:
        return bool(self.tools) or self.schema is not None

    def stop_scanner(self, stop: Sequence[str]) -> StopScanner:
        """Return a scanner that finds `stop` in free text only."""
        if self.schema is not None or not any(stop):
            return StopScanner(())
        return StopScanner(stop) if self.form.is_plain else _FreeTextScanner(stop, OutputParser(self.form, self.tools))

    def validate(self, output: str | Sequence[Token]) -> None:
        """Raise UsageError unless a finished output, as its caller will read it, matches its schemas.

        A grammar cannot rule out everything: a repeated key counts twice for `minProperties`, and a string may contain the
        text that ends it.
        """
        reader = OutputParser(self.form, self.tools)
        parts = [*(reader.push(output) if isinstance(output, str) else reader.read(output)), *reader.flush()]
        calls = [part for part in parts if isinstance(part, ToolCallFragment)]
        for call in (call for call in calls if call.name):
            arguments = "".join(part.arguments for part in calls if part.index == call.index)
            _require_valid(arguments, self.tools.get(call.name), f"call of {call.name[:80]}")
        if self.schema is not None and not calls:
            _require_valid(text_in(parts), self.schema, "output")


def _require_valid(text: str, schema: Schema | None, what: str) -> None:
    try:
        if schema is not None and is_valid(json.loads(text), schema):
            return
    except (ValueError, RecursionError):
        pass
    raise UsageError(f"the model's {what} does not match its schema", "retry with another seed, or simplify the schema")


class _FreeTextScanner(StopScanner):
    """Finds stop strings in free text only, holding back output until the parser has classified it."""

    def __init__(self, stop: Sequence[str], reader: OutputParser) -> None:
        super().__init__(stop)
        self._reader = reader
        self._unread = ""

    def note(self, token: int) -> None:
        self._reader.note(token)

    def push(self, text: str) -> str:
        released = ""
        for character in text:  # One at a time, so that free text ends where the reader's pending text begins.
            self._unread += character
            parts = self._reader.push(character)
            released += self._release(parts, len(self._unread) - self._reader.pending)
        return released

    def flush(self) -> str:
        return self._release(self._reader.flush(), len(self._unread)) + super().flush()

    def _release(self, parts: Sequence[OutputPart], length: int) -> str:
        """Release the `length` raw characters that the reader has turned into `parts`."""
        if self.stopped or not length:
            return ""
        raw, self._unread = self._unread[:length], self._unread[length:]
        free = text_in(parts)
        structured = raw.removesuffix(free)
        # A stop string never spans a tag.
        return (super().flush() + structured if structured else "") + super().push(raw[len(structured) :])
