"""Keeps the cells of a Markdown table that has bars inside a cell. Markdown splits there, and drops surplus cells."""

import re
from itertools import pairwise

from markdown_it import MarkdownIt
from markdown_it.token import Token

DELIMITER_ROW = re.compile(r"[\s>|:]*-[-\s|:]*")
BAR = re.compile(r"(?<!\\)\|")
FORMULA_OR_CODE = re.compile(r"`[^`]+`|\$\$.+?\$\$|\\\(.+?\\\)|\\\[.+?\\\]|(?<![\w$])\$(?=\S)[^$]*[^\s$]\$(?![\w$])")


def parse_keeping_cells(parser: MarkdownIt, text: str) -> list[Token]:
    """Parse Markdown. In a row with surplus cells, the bars in formulas and code stay text, and then any others."""
    if "|" not in text:
        return parser.parse(text)
    lines = text.split("\n")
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
