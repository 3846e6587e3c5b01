"""Markdown that arrives in chunks: which blocks are complete, and how they are rendered."""

import re
from itertools import pairwise

from markdown_it import MarkdownIt
from markdown_it.token import Token
from rich.console import Console, ConsoleOptions, RenderResult
from rich.markdown import ListElement, ListItem, Markdown, TableElement
from rich.segment import Segment
from rich.table import Table

from dsd_client.chat_store.literal_text import FORMULA, literal_text

_FENCE = re.compile(r" {0,3}(```+|~~~+)")
_PARSER = MarkdownIt("commonmark", {"html": False}).enable(["strikethrough", "table"]).use(literal_text)
DELIMITER_ROW = re.compile(r"[\s>|:]*-[-\s|:]*")
BAR = re.compile(r"(?<!\\)\|")
FORMULA_OR_CODE = re.compile(rf"`[^`]+`|{FORMULA.pattern}")


class MarkedItem(ListItem):
    """An item with the number or the operator that it was written with."""

    marker: str

    @classmethod
    def create(cls, markdown: Markdown, token: Token) -> "MarkedItem":
        item = cls()
        item.marker = token.info or "•"
        return item


class MarkedList(ListElement):
    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        items = [item for item in self.items if isinstance(item, MarkedItem)]
        width = max(len(item.marker) for item in items) + 2
        kind = "bullet" if self.list_type == "bullet_list_open" else "number"
        style = console.get_style(f"markdown.item.{kind}", default="none")
        for item in items:
            lines = console.render_lines(item.elements, options.update(width=options.max_width - width), style=item.style)
            for index, line in enumerate(lines or [[]]):
                yield Segment(f"{'' if index else item.marker} ".rjust(width), style)
                yield from line
                yield Segment.line()


class FoldingTable(TableElement):
    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        for table in super().__rich_console__(console, options):
            for column in table.columns if isinstance(table, Table) else ():
                column.overflow = "fold"
            yield table


class AnswerMarkdown(Markdown):
    """Markdown with HTML disabled, because models write text such as `vector<int>` and `<think>`."""

    # Rich's own elements renumber lists, and abridge a table's long words.
    elements = Markdown.elements | {
        "bullet_list_open": MarkedList,
        "ordered_list_open": MarkedList,
        "list_item_open": MarkedItem,
        "table_open": FoldingTable,
    }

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


def parse_keeping_cells(parser: MarkdownIt, text: str) -> list[Token]:
    """Parse Markdown. In a row with surplus cells, the bars in formulas and code stay text, and then any others.

    Markdown itself splits a table's row at every bar, and drops the surplus cells.
    """
    if "|" not in text:
        return parser.parse(text)
    lines = [FORMULA.sub(_with_norms_escaped, line) for line in text.split("\n")]
    for index, (header, delimiter) in enumerate(pairwise(lines)):
        if "|" in delimiter and DELIMITER_ROW.fullmatch(delimiter):
            lines[index] = _with_formulas_whole(header, len(_inner_bars(delimiter)) + 1)
    # Only the parser knows which of these lines are tables, and not code.
    tables = [token.map for token in parser.parse("\n".join(lines)) if token.type == "table_open" and token.map]
    escaped = text.split("\n")
    for start, end in tables:
        columns = len(_inner_bars(lines[start + 1])) + 1
        escaped[start:end] = [_with_columns(row, columns) for row in lines[start:end]]
    return parser.parse("\n".join(escaped))


def _with_norms_escaped(formula: re.Match[str]) -> str:
    """Escape the norms in a table's formula. A pair of escaped bars is a norm, and a single one is Markdown's escape."""
    return formula[0] if formula[0].count(r"\|") % 2 else formula[0].replace(r"\|", r"\\|")


def _inner_bars(row: str) -> list[int]:
    """Return the offsets of the bars between a row's cells."""
    start, end = len(row) - len(row.lstrip("> \t")), len(row.rstrip()) - 1
    return [bar.start() for bar in BAR.finditer(row) if start < bar.start() < end]


def _with_formulas_whole(row: str, columns: int) -> str:
    if len(_inner_bars(row)) < columns:
        return row
    return FORMULA_OR_CODE.sub(lambda match: BAR.sub(r"\\|", match[0]), row)


def _with_columns(row: str, columns: int) -> str:
    row = _with_formulas_whole(row, columns)
    for offset in reversed(_inner_bars(row)[columns - 1 :]):
        row = f"{row[:offset]}\\{row[offset:]}"
    return row
