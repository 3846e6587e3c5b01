"""Output for the chat command: plain text for any stream, or live Markdown in a terminal."""

import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Protocol

from rich.console import Console, ConsoleOptions, ConsoleRenderable, RenderableType, RenderResult
from rich.control import Control
from rich.live import Live
from rich.segment import ControlType, Segment, Segments
from rich.text import Text

from dsd_client.cli.terminal import colors
from dsd_client.cli.terminal.log_lines import showing_logs
from dsd_client.cli.terminal.markdown_blocks import AnswerMarkdown, BlockSplitter
from dsd_client.cli.terminal.prefill_line import PrefillLine, prefill_text, queue_text, wait_text
from dsd_client.cli.terminal.preview import REASONING_STYLE, LastRows, Preview
from dsd_client.processing.output.output_parser import OutputPart, reasoning_in, text_in
from dsd_client.processing.results import Chunk, Stats
from dsd_core.speculation.events import Origin

Show = Callable[[Chunk, Sequence[OutputPart]], None]
"""A callback that displays a chunk, given the output parts that were parsed from it."""

MIN_RATE_SECONDS = 0.2
"""How long a running completion decodes before its speed is shown. Accepted drafts arrive in bursts."""
REFRESHES_PER_SECOND = 12.0
"""The redraw rate of a streaming completion, high enough to look smooth."""
ERASE_BELOW = Segments([Segment("\r\x1b[J", control=[(ControlType.ERASE_IN_LINE, 0)])])
"""Erases the cursor's line and all below it. rich has no name for that code, so it is marked as the nearest."""


class Screen(Protocol):
    """A display for the chat command's completions and notices."""

    colors: bool
    """Whether tokens are coloured by origin."""

    def answering(self) -> AbstractContextManager[Show]:
        """Return a context for one completion, which yields the callback for its chunks. Output stays after an interrupt."""
        ...

    def prefilling(self, done: int, total: int) -> None:
        """Show prefill progress until the next chunk. Called from the client's thread."""
        ...

    def queued(self, position: int | None) -> None:
        """Show the position in the queue, until it is None. Called from the client's thread."""
        ...

    def waiting(self, reason: str | None) -> None:
        """Show whom the completion waits for, until that is None. Called from the client's thread."""
        ...

    def answered(self, stats: Stats, peers: int) -> None:
        """Show the statistics of a finished completion."""
        ...

    def note(self, text: str) -> None:
        """Show a notice from the chat command, or replay an earlier message."""
        ...


class PlainScreen:
    """Writes content unformatted to stdout, and reasoning and notices to stderr."""

    colors = False

    def __init__(self) -> None:
        self._progress = PrefillLine()

    def prefilling(self, done: int, total: int) -> None:
        self._progress.show(done, total)

    def queued(self, position: int | None) -> None:
        self._progress.show_position(position)

    def waiting(self, reason: str | None) -> None:
        self._progress.show_wait(reason)

    @contextmanager
    def answering(self) -> Iterator[Show]:
        console, plain = Console(soft_wrap=True), _PlainAnswer()
        try:
            yield from _clearing(
                self._progress, lambda chunk, parts: _paint(console, chunk) if self.colors else plain.show(parts)
            )
        finally:
            print(flush=True)

    def answered(self, stats: Stats, peers: int) -> None:
        pass

    def note(self, text: str) -> None:
        print(colors.strip_controls(text), file=sys.stderr, flush=True)


class TerminalScreen:
    """Streams completions as Markdown with a statistics line, or as coloured plain text if token origins are shown."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self.colors = False
        self._progress = PrefillLine()
        self._answer: _LiveMarkdown | None = None

    def prefilling(self, done: int, total: int) -> None:
        if self.colors:
            self._progress.show(done, total)
        elif self._answer is not None and done:
            self._answer.show_progress(prefill_text(done, total))

    def queued(self, position: int | None) -> None:
        if self._answer is None:
            self._progress.show_position(position)
        else:
            self._answer.show_progress(queue_text(position) if position else "")

    def waiting(self, reason: str | None) -> None:
        if self._answer is None:
            self._progress.show_wait(reason)
        else:
            self._answer.show_progress(wait_text(reason) if reason else "")

    @contextmanager
    def answering(self) -> Iterator[Show]:
        if not self.colors:
            try:
                with _LiveMarkdown(self._console) as self._answer, showing_logs(self._answer.show_log):
                    yield self._answer.show
            finally:
                self._answer = None
            return
        try:
            yield from _clearing(self._progress, lambda chunk, _: _paint(self._console, chunk))
        finally:
            self._console.print()
            self._console.print(colors.legend(self._console), style="dim")

    def answered(self, stats: Stats, peers: int) -> None:
        judged = stats.accepted + stats.rejections
        known = stats.cached_tokens, stats.prompt_tokens
        self._console.print(_status(stats.new_tokens, stats.decode_tokens_per_second, stats.accepted, judged, peers, known))
        if stats.relaxed_note:
            self.note(stats.relaxed_note)

    def note(self, text: str) -> None:
        self._console.print(Text(colors.strip_controls(text), "dim"))


class _LiveMarkdown:
    """Renders streaming Markdown. Only the unfinished block is redrawn, which avoids flicker and preserves scrollback."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._live = _ResizableLive(console=console, transient=True, refresh_per_second=REFRESHES_PER_SECOND)
        self._thoughts: list[str] = []
        self._blocks = BlockSplitter()
        self._has_content = False
        self._preview = Preview(is_reasoning=True)
        self._origins: Counter[Origin] = Counter()
        self._first_tokens, self._first_at = 0, 0.0
        """The tokens of the first chunk, and when it came. The speed of decoding counts from there."""

    def __enter__(self) -> "_LiveMarkdown":
        self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._live.stop()
        self._print_reasoning()
        self._print_blocks(self._blocks.open_block, end="")

    def show_progress(self, text: str) -> None:
        self._live.update(LastRows(self._preview.lines(), Text(text, "dim")))

    def show_log(self, line: str) -> None:
        self._console.print(Text.from_ansi(line))

    def show(self, chunk: Chunk, parts: Sequence[OutputPart]) -> None:
        self._origins.update(token.origin for token in chunk.tokens)
        if not self._first_tokens:
            self._first_tokens, self._first_at = len(chunk.tokens), time.perf_counter()
        if thought := colors.strip_controls(reasoning_in(parts)):
            self._thoughts.append(thought)
            if not self._has_content:
                self._preview.push(thought)
        blocks = self._push_content(colors.strip_controls(text_in(parts)))
        self._live.update(LastRows(self._preview.lines(), self._status(len(chunk.route))))
        if self._has_content:
            self._print_reasoning()
        self._print_blocks(blocks, end="\n")

    def _push_content(self, text: str) -> str:
        """Add content to the preview, and return the blocks that it completes, which leave the preview."""
        if not text:
            return ""
        blocks, unfinished = self._blocks.push(text)
        if blocks or not self._has_content:
            self._preview = Preview(is_reasoning=False)
        self._has_content = True
        self._preview.push(unfinished)
        return blocks

    def _print_reasoning(self) -> None:
        """Print the buffered reasoning, once the content starts or the completion ends."""
        if self._thoughts:
            self._console.print(Text("".join(self._thoughts), REASONING_STYLE), end="\n\n")
            self._thoughts.clear()

    def _print_blocks(self, blocks: str, end: str) -> None:
        if blocks.strip("\n"):
            self._console.print(AnswerMarkdown(blocks.strip("\n")), end=end)

    def _status(self, peers: int) -> Text:
        tokens = self._origins.total()
        accepted = self._origins[Origin.ACCEPTED] + self._origins[Origin.RELAXED]
        seconds = time.perf_counter() - self._first_at
        rate = (tokens - self._first_tokens) / seconds if seconds >= MIN_RATE_SECONDS else 0.0
        return _status(tokens, rate, accepted, accepted + self._origins[Origin.RECOVERED], peers)


class _ResizableLive(Live):
    """Leaves the cursor at the top of its lines, and erases all below it before it redraws them.

    rich's own way is to count the lines upwards, which misses some once a narrowed terminal has wrapped them anew.
    """

    def process_renderables(self, renderables: list[ConsoleRenderable]) -> list[ConsoleRenderable]:
        if not self._parks_cursor:
            return super().process_renderables(renderables)
        return [ERASE_BELOW, *renderables, _Parked(self.renderable)]

    def stop(self) -> None:
        super().stop()
        if self._parks_cursor:
            self.console.print(ERASE_BELOW)

    @property
    def _parks_cursor(self) -> bool:
        return self.console.is_interactive and not self.console.legacy_windows


class _Parked:
    """Renders its content, and moves back to the top of that."""

    def __init__(self, content: RenderableType) -> None:
        self._content = content

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        segments = list(console.render(self._content, options))
        yield Segments(segments)
        yield Control.move(y=-sum(segment.text == "\n" for segment in segments))


class _PlainAnswer:
    """Prints one completion as plain text, with a blank line on stderr between its reasoning and its content."""

    def __init__(self) -> None:
        self._had_reasoning = False

    def show(self, parts: Sequence[OutputPart]) -> None:
        text = text_in(parts)
        if thoughts := reasoning_in(parts):
            self._had_reasoning = True
            print(colors.strip_controls(thoughts), end="", file=sys.stderr, flush=True)
        if text and self._had_reasoning:
            self._had_reasoning = False
            print("\n", file=sys.stderr, flush=True)
        colors.write(text)


def _clearing(progress: PrefillLine, show: Show) -> Iterator[Show]:
    """Yield `show` once, wrapped so that the progress line is erased before any output and at the end."""

    def clear_and_show(chunk: Chunk, parts: Sequence[OutputPart]) -> None:
        progress.clear()
        show(chunk, parts)
        progress.follows_text = True

    try:
        with showing_logs(progress.show_log):
            yield clear_and_show
    finally:
        progress.follows_text = False
        progress.clear()


def _paint(console: Console, chunk: Chunk) -> None:
    colors.show(console, chunk.tokens)
    console.print(Text(colors.strip_controls(chunk.rest)), end="", soft_wrap=True)


def _status(
    tokens: int, tokens_per_second: float, accepted: int, judged: int, peers: int, known: tuple[int, int] = (0, 0)
) -> Text:
    """Format a completion's statistics as one line. A speed of 0 is unknown, and `known` is (cached tokens, prompt tokens)."""
    acceptance = [f"{accepted / judged:.0%} of drafts accepted"] if judged else []
    speed = [f"{tokens_per_second:.1f} tokens/s"] if tokens_per_second else []
    fields = [f"{tokens} tokens", *speed, *acceptance, f"{peers} peer{'' if peers == 1 else 's'}"]
    fields += [f"{known[0]} of {known[1]} prompt tokens cached"] if known[0] else []
    return Text(" · ".join(fields), "dim", no_wrap=True, overflow="ellipsis")
