"""A bar inside a table's cell hides no other cell in the terminal."""

import pytest
from markdown_it import MarkdownIt

from dsd_client.cli.terminal.markdown_blocks import parse_keeping_cells

PARSER = MarkdownIt("commonmark").enable("table")
HEADER = "| a | b |\n|---|---|\n"


@pytest.mark.parametrize(
    ("text", "cells"),
    [
        (HEADER + "| $P(A|B)$ | 0.35 |", ["a", "b", "$P(A|B)$", "0.35"]),
        (HEADER + r"| $5 | \(|x|\) |", ["a", "b", "$5", r"\(|x|\)"]),
        (HEADER + "| `a|b` | 1 | 2 |", ["a", "b", "`a|b`", "1 | 2"]),
        (HEADER + "|$5|6$|", ["a", "b", "$5", "6$"]),
        ("| $|x|$ | b |\n|-|-|\n| 1 | 2 |", ["$|x|$", "b", "1", "2"]),
        (f"```\n{HEADER}| $a|b$ | 1 |\n```", [f"{HEADER}| $a|b$ | 1 |\n"]),
    ],
)
def test_every_cell_stays(text, cells):
    assert [token.content for token in parse_keeping_cells(PARSER, text) if token.content] == cells
