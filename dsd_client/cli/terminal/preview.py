"""Shows an unfinished block of an answer, or its reasoning, at a cost that does not depend on its length.

Each line is rendered once and by itself, and only if it is on the screen. What needs the whole block, such as the columns of
a table, appears when the block is complete.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field

from rich.console import COLOR_SYSTEMS, Console, ConsoleOptions, RenderableType, RenderResult
from rich.padding import Padding
from rich.segment import ControlType, Segment
from rich.syntax import Syntax
from rich.text import Text

from dsd_client.cli.terminal.markdown_blocks import AnswerMarkdown, fence_after

REASONING_STYLE = "dim italic"
RESERVED_ROWS = 2
"""The rows of the terminal that are kept for the status line and the cursor below it."""
MAX_LINES = 256
"""The most lines that a preview remembers. Few terminals are taller."""
MAX_LINE_CHARACTERS = 2000
"""A longer line is previewed in pieces, since each redraw renders the last one. Few paragraphs are longer."""
MAX_INDENT = 16
"""The most columns by which a nested item is indented, so that a narrow terminal has some left."""

Rows = list[list[Segment]]


@dataclass(slots=True)
class PreviewLine:
    """A line of a preview, which keeps its rows for as long as the terminal keeps its width."""

    text: str
    is_reasoning: bool
    language: str | None
    """The language of the code block that the line is in, if any."""
    _width: int = 0
    _rows: Rows = field(default_factory=list)

    def rows(self, console: Console, options: ConsoleOptions) -> Rows:
        if self._width != options.max_width:
            rows = console.render_lines(self._renderable(), options.reset_height(), pad=False)
            if self._is_markdown:  # rich puts blank rows around a list or a quote.
                rows = [row for row in rows if any(segment.text.strip() for segment in row)]
            self._rows = [_ready_to_write(list(Segment.simplify(row)), console) for row in rows]
            self._width = options.max_width
        return self._rows

    @property
    def _is_markdown(self) -> bool:
        return not self.is_reasoning and self.language is None

    def _renderable(self) -> RenderableType:
        if self.is_reasoning:
            return Text(self.text, REASONING_STYLE)
        if self.language is not None:
            return Syntax(self.text, self.language, word_wrap=True, padding=(0, 1))
        item = self.text.lstrip(" ")  # By itself, an indented line would be code.
        return Padding.indent(AnswerMarkdown(item), min(len(self.text) - len(item), MAX_INDENT))


def _ready_to_write(row: list[Segment], console: Console) -> list[Segment]:
    """Turn a row into the terminal's codes once. rich would measure and style each of its segments in every redraw."""
    if not console.is_interactive or console.legacy_windows:
        return row
    system = COLOR_SYSTEMS.get(console.color_system or "")
    shown = Segment.remove_color(row) if console.no_color else row
    codes = "".join(style.render(text, color_system=system) if style else text for text, style, _ in shown)
    return [Segment(codes, control=[(ControlType.CURSOR_FORWARD, 0)])]  # rich writes any control segment as it is.


class Preview:
    """The last lines of a growing text."""

    def __init__(self, *, is_reasoning: bool) -> None:
        self._is_reasoning = is_reasoning
        self._lines: deque[PreviewLine] = deque(maxlen=MAX_LINES)
        self._unfinished = ""
        self._fence = ""
        self._language: str | None = None

    def push(self, text: str) -> None:
        *lines, self._unfinished = (self._unfinished + text).split("\n")
        for line in lines:
            self._add(line)
        while len(self._unfinished) > MAX_LINE_CHARACTERS:
            cut = self._unfinished.rfind(" ", 0, MAX_LINE_CHARACTERS) + 1 or MAX_LINE_CHARACTERS
            self._add(self._unfinished[:cut])
            self._unfinished = self._unfinished[cut:]

    def lines(self) -> list[PreviewLine]:
        """Return a snapshot, which another thread may draw."""
        return [*self._lines, self._line(self._unfinished)] if self._unfinished else list(self._lines)

    def _add(self, text: str) -> None:
        fence = "" if self._is_reasoning else fence_after(text, self._fence)
        if fence == self._fence:
            self._lines.append(self._line(text))
            return
        language = text.strip().lstrip(fence[:1]).strip().partition(" ")[0] or "text"
        self._lines.append(PreviewLine("", is_reasoning=False, language="text"))  # A code block has a blank row at each end.
        self._fence = fence
        self._language = language if fence else None

    def _line(self, text: str) -> PreviewLine:
        return PreviewLine(text, self._is_reasoning, self._language)


@dataclass(frozen=True, slots=True)
class LastRows:
    """Renders as many of the last lines as fit the terminal above a status line, since no others can be redrawn."""

    lines: Sequence[PreviewLine]
    status: Text

    def rows(self, console: Console, options: ConsoleOptions) -> Rows:
        height = max(1, console.height - RESERVED_ROWS)
        rows = console.render_lines(self.status, options, pad=False)
        for line in reversed(self.lines):
            if len(rows) >= height:
                break
            rows = line.rows(console, options) + rows
        return rows[-height:]

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        for row in self.rows(console, options):
            yield from row
            yield Segment.line()
