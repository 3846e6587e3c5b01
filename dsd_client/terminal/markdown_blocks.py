"""Markdown that arrives in chunks: which blocks are complete, and how they are rendered."""

import re

from markdown_it import MarkdownIt
from rich.markdown import Markdown

from dsd_client.terminal.table_bars import parse_keeping_cells

_FENCE = re.compile(r" {0,3}(```+|~~~+)")
_PARSER = MarkdownIt("commonmark", {"html": False}).enable(["strikethrough", "table"])


class AnswerMarkdown(Markdown):
    """Markdown with HTML disabled, because models write text such as `vector<int>` and `<think>`."""

    def __init__(self, text: str) -> None:
        super().__init__("")
        self.parsed = parse_keeping_cells(_PARSER, with_line_breaks(text))


class BlockSplitter:
    """Cuts streamed Markdown after each blank line outside a code fence. Later text never changes the blocks before one."""

    def __init__(self) -> None:
        self._lines: list[str] = []
        """The complete lines of the open block."""
        self._line: list[str] = []
        """The chunks of the unfinished line."""
        self._fence = ""

    def push(self, text: str) -> tuple[str, str]:
        """Return the blocks that `text` completes, and the end of `text` that belongs to the open block."""
        blocks: list[str] = []
        open_from = offset = 0
        *line_ends, unfinished = text.split("\n")
        for line_end in line_ends:
            line = "".join([*self._line, line_end, "\n"])
            self._line.clear()
            self._lines.append(line)
            self._fence = fence_after(line, self._fence)
            offset += len(line_end) + 1
            if not self._fence and not line.strip():
                blocks += self._lines
                self._lines.clear()
                open_from = offset
        self._line.append(unfinished)
        return "".join(blocks), text[open_from:]

    @property
    def open_block(self) -> str:
        return "".join([*self._lines, *self._line])


def with_line_breaks(text: str) -> str:
    """Turn newlines outside code fences into Markdown hard line breaks, since models intend them as such."""
    lines, fence = [], ""
    for line in text.splitlines():
        was_open, fence = bool(fence), fence_after(line, fence)
        lines.append(line if was_open or fence or not line.strip() else f"{line}  ")
    return "\n".join(lines)


def fence_after(line: str, fence: str) -> str:
    """Return the code fence that is open after `line`, or "". A closing fence has the same character and is no shorter."""
    found = _FENCE.match(line)
    if found is None:
        return fence
    if not fence:
        return found[1]
    closes = found[1].startswith(fence) and not line.strip().strip(fence[0])
    return "" if closes else fence
