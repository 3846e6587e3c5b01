"""Output for the chat command: plain text for any stream, or live Markdown in a terminal."""

import re
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Protocol

from markdown_it import MarkdownIt
from rich.console import Console, ConsoleOptions, ConsoleRenderable, Group, RenderableType, RenderResult
from rich.control import Control
from rich.live import Live
from rich.markdown import Markdown
from rich.segment import ControlType, Segment, Segments
from rich.text import Text

from dsd_client.chat.output_parser import OutputPart, reasoning_in, text_in
from dsd_client.results import Chunk, Stats
from dsd_client.terminal import colors
from dsd_client.terminal.prefill_line import PrefillLine, prefill_text, queue_text, wait_text
from dsd_client.terminal.table_bars import parse_keeping_cells
from dsd_core.decoding.events import Origin

Show = Callable[[Chunk, Sequence[OutputPart]], None]
"""A callback that displays a chunk, given the output parts that were parsed from it."""

MIN_RATE_SECONDS = 0.2
"""How long a running completion decodes before its speed is shown. Accepted drafts arrive in bursts."""
REFRESHES_PER_SECOND = 12.0
"""The redraw rate of a streaming completion, high enough to look smooth."""
REASONING_STYLE = "dim italic"
RESERVED_LINES = 2
"""The number of terminal lines reserved for the status line and the cursor below it."""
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
                with _LiveMarkdown(self._console) as self._answer:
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

    def note(self, text: str) -> None:
        self._console.print(Text(colors.strip_controls(text), "dim"))


class _LiveMarkdown:
    """Renders streaming Markdown. Only the unfinished block is redrawn, which avoids flicker and preserves scrollback."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._live = _ResizableLive(
            console=console, transient=True, refresh_per_second=REFRESHES_PER_SECOND
        )
        self._thoughts = ""
        self._text = ""
        self._printed = 0
        self._origins: Counter[Origin] = Counter()
        self._first_tokens, self._first_at = 0, 0.0
        """The tokens of the first chunk, and when it came. The speed of decoding counts from there."""

    def __enter__(self) -> "_LiveMarkdown":
        self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._live.stop()
        self._print_reasoning()
        self._print_up_to(len(self._text))

    def show_progress(self, text: str) -> None:
        so_far = (Text(self._thoughts, REASONING_STYLE), _Markdown(self._text[self._printed :])) if self._origins else ()
        self._live.update(Group(*so_far, Text(text, "dim")))

    def show(self, chunk: Chunk, parts: Sequence[OutputPart]) -> None:
        self._thoughts += colors.strip_controls(reasoning_in(parts))
        self._text += colors.strip_controls(text_in(parts))
        self._origins.update(token.origin for token in chunk.tokens)
        if not self._first_tokens:
            self._first_tokens, self._first_at = len(chunk.tokens), time.perf_counter()
        if self._text:
            self._print_reasoning()
        self._print_up_to(settled(self._text))
        rest = _Markdown(self._text[self._printed :])
        self._live.update(Group(Text(self._thoughts, REASONING_STYLE), rest, self._status(len(chunk.route))))

    def _print_reasoning(self) -> None:
        """Print the buffered reasoning, once the content starts or the completion ends."""
        if self._thoughts:
            self._console.print(Text(self._thoughts, REASONING_STYLE), end="\n\n")
            self._thoughts = ""

    def _print_up_to(self, end: int) -> None:
        """Print the pending Markdown blocks up to the character offset `end`, with a blank line if more may follow."""
        blocks = self._text[self._printed : end].strip("\n")
        if blocks:
            ends = end == len(self._text) and not self._live.is_started
            self._console.print(_Markdown(blocks), end="" if ends else "\n")
            self._printed = end

    def _status(self, peers: int) -> Text:
        tokens = self._origins.total()
        accepted = self._origins[Origin.ACCEPTED] + self._origins[Origin.RELAXED]
        seconds = time.perf_counter() - self._first_at
        rate = (tokens - self._first_tokens) / seconds if seconds >= MIN_RATE_SECONDS else 0.0
        return _status(tokens, rate, accepted, accepted + self._origins[Origin.RECOVERED], peers)


class _Markdown(Markdown):
    """Markdown with HTML disabled, because models write text such as `vector<int>` and `<think>`."""

    def __init__(self, text: str) -> None:
        super().__init__("")
        parser = MarkdownIt("commonmark", {"html": False}).enable(["strikethrough", "table"])
        self.parsed = parse_keeping_cells(parser, with_line_breaks(text))


class _ResizableLive(Live):
    """Leaves the cursor at the top of its lines, and erases all below it before it redraws them.

    rich's own way is to count the lines upwards, which misses some once a narrowed terminal has wrapped them anew.
    """

    def process_renderables(self, renderables: list[ConsoleRenderable]) -> list[ConsoleRenderable]:
        if not self._parks_cursor:
            return super().process_renderables(renderables)
        return [ERASE_BELOW, *renderables, _Tail(self.renderable)]

    def stop(self) -> None:
        super().stop()
        if self._parks_cursor:
            self.console.print(ERASE_BELOW)

    @property
    def _parks_cursor(self) -> bool:
        return self.console.is_interactive and not self.console.legacy_windows


class _Tail:
    """Renders the last lines that fit the terminal, since no others can be redrawn, and moves back to their top."""

    def __init__(self, content: RenderableType) -> None:
        self._content = content

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        lines = console.render_lines(self._content, options, pad=False)[-max(1, console.height - RESERVED_LINES) :]
        for line in lines:
            yield from line
            yield Segment.line()
        yield Control.move(y=-len(lines))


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
    fields = [f"{tokens} tokens", *speed, *acceptance, f"{peers} peer{'s' * (peers != 1)}"]
    fields += [f"{known[0]} of {known[1]} prompt tokens cached"] if known[0] else []
    return Text(" · ".join(fields), "dim", no_wrap=True, overflow="ellipsis")


_FENCE = re.compile(r" {0,3}(```+|~~~+)")


def settled(text: str) -> int:
    """Return the length, in characters, of the complete Markdown blocks at the start of `text`.

    A block ends with a blank line outside a code fence. Later text never changes how these blocks are rendered.
    """
    end = at = 0
    fence = ""
    for line in text.splitlines(keepends=True):
        at += len(line)
        fence = _fence_after(line, fence)
        if not fence and line.endswith("\n") and not line.strip():
            end = at
    return end


def with_line_breaks(text: str) -> str:
    """Turn newlines outside code fences into Markdown hard line breaks, since models intend them as such."""
    lines, fence = [], ""
    for line in text.splitlines():
        was_open, fence = bool(fence), _fence_after(line, fence)
        lines.append(line if was_open or fence or not line.strip() else f"{line}  ")
    return "\n".join(lines)


def _fence_after(line: str, fence: str) -> str:
    """Return the code fence that is open after `line`, or "". A closing fence has the same character and is no shorter."""
    found = _FENCE.match(line)
    if found is None:
        return fence
    if not fence:
        return found[1]
    closes = found[1].startswith(fence) and not line.strip().strip(fence[0])
    return "" if closes else fence
