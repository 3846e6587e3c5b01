"""Ends a code completion at a line end: when the indentation drops, or after a deadline."""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from dsd_client.processing.detokenizer import StopScanner
from dsd_client.processing.output.output_structure import OutputStructure


@dataclass(frozen=True, slots=True)
class LineStops(OutputStructure):
    """Free text with the limits of `InferenceRequest.min_indent` and `InferenceRequest.line_deadline_seconds`."""

    min_indent: int = 0
    deadline_seconds: float | None = None
    now: Callable[[], float] = time.monotonic

    def stop_scanner(self, stop: Sequence[str]) -> StopScanner:
        return _LineScanner(stop, self)


class _LineScanner(StopScanner):
    def __init__(self, stop: Sequence[str], limits: LineStops) -> None:
        super().__init__(stop)
        self._limits = limits
        self._first_token_at: float | None = None
        self._indent: int | None = None
        """The indentation of a new line so far. It is None on the first line, and once a line has other characters."""

    def push(self, text: str) -> str:
        end = self._end_in(text)
        if end is None:
            return super().push(text)
        certain = super().push(text[:end]) + self.flush()
        self.stopped = True
        return certain

    def _end_in(self, text: str) -> int | None:
        """Return the offset in the next `text` at which the completion ends, or None if it goes on."""
        now, deadline = self._limits.now(), self._limits.deadline_seconds
        if self._first_token_at is None:
            self._first_token_at = now
        is_late = deadline is not None and now - self._first_token_at > deadline
        for offset, character in enumerate(text):
            if character == "\n" and is_late:
                return offset
            if character == "\n":
                self._indent = 0
            elif self._indent is not None and character in " \t\r":
                self._indent += 1
            elif self._indent is not None and self._indent < self._limits.min_indent:
                return offset
            else:
                self._indent = None
        return None
