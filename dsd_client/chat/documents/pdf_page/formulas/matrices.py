"""Finds matrices by their brackets: two tall, narrow shapes of the same height, with several rows of text between them."""

import re
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import groupby, pairwise

from dsd_client.chat.documents.pdf_page.characters import UNKNOWN
from dsd_client.chat.documents.pdf_page.formulas.parts import (
    AXIS_EMS,
    BRACKET,
    TOUCH_POINTS,
    Part,
    Parts,
    is_adjacent,
    largest,
    row_text,
    rows_of,
    setting_beside,
)
from dsd_client.chat.documents.pdf_page.lines import Box, Line
from dsd_client.chat.documents.pdf_page.writing import MAX_SCRIPT_SIZE

MIN_BRACKET_ASPECT = 1.6
MAX_BAR_WIDTH_EMS = 0.2
"""A thinner bracket is a determinant's bar. TeX's fonts do not say which bracket they draw."""
MIN_COLUMN_GAP_EMS = 0.4
"""The space around an operator within a cell is less."""
BASELINE_MARGIN_POINTS = 2.0
"""How far beyond a bracket's ink its own baseline may lie, or that of a small matrix's row."""
NO_BRACKET = re.compile(r"[\w∫-∳∑∏√]")
ENVIRONMENTS = {
    "bmatrix": "[⎡⎢⎣\uf8ee\uf8ef\uf8f0",
    "Bmatrix": "{⎧⎨⎩\uf8f1\uf8f2\uf8f3",
    "Vmatrix": "‖∥",
    "vmatrix": "|∣",
    "pmatrix": "(⎛⎜⎝\uf8eb\uf8ec\uf8ed",
}
"""LaTeX's name of a matrix, with the characters of its opening bracket."""


def has_brackets(lines: Sequence[Line]) -> bool:
    """Return whether any bracket stands apart from its text, as a matrix's does."""
    return any(BRACKET.fullmatch(span.text) for line in lines for span in line.spans)


def small_brackets(lines: Sequence[Line]) -> list[Box]:
    """Return the boxes of single brackets in the size of their text. They have no text object of their own."""
    spans = (span for line in lines for span in line.spans if span.text in ("(", ")", "[", "]", "|"))
    reaches = ((span, span.baseline + AXIS_EMS * span.size, span.size / 2) for span in spans)
    return [Box(span.left, axis - reach, span.right, axis + reach) for span, axis, reach in reaches]


def is_narrow(shape: Box) -> bool:
    return shape.height >= MIN_BRACKET_ASPECT * shape.width


def bracket_pairs(shapes: Sequence[Box]) -> Iterator[tuple[Box, Box]]:
    """Yield each narrow shape with the next one of the same height on its right, the shortest pairs first."""

    def level(box: Box) -> tuple[int, int]:
        return round(box.height), round(box.bottom)

    brackets = assembled([shape for shape in shapes if is_narrow(shape)])
    for _, row in groupby(sorted(brackets, key=lambda box: (level(box), box.left)), key=level):
        yield from pairwise(row)


def fold_matrix(parts: Parts, opening: Box, closing: Box) -> bool:
    """Fold what lies between two brackets, if it has several rows. Return whether they enclose anything."""
    near = parts.between(opening.bottom - BASELINE_MARGIN_POINTS, opening.top + BASELINE_MARGIN_POINTS)
    first, last = ([part for part in near if _is_drawn_at(part, bracket)] for bracket in (opening, closing))
    if any(NO_BRACKET.search(part.span.text) for part in first + last):
        return False
    inner = [part for part in near if opening.right < part.span.middle < closing.left and part not in first + last]
    inner = [part for part in inner if not _hangs_below(part, opening)]
    rows = rows_of(inner)
    if len(rows) < 2 or _has_limits(rows):
        return bool(inner)
    members, box, size = first + inner + last, Box.around([opening, closing]), largest(inner).size
    neighbours = [part.span for part in near if part not in members and is_adjacent(part.span, box)]
    name = _environment("".join(part.span.text for part in first), opening.width / size)
    text = rf"\begin{{{name}}}{_grid(rows)}\end{{{name}}}"
    parts.fold(members, text, box, *setting_beside(neighbours, (box.bottom + box.top) / 2, size))
    return True


def assembled(pieces: Sequence[Box]) -> list[Box]:
    """Join the pieces that stand on each other, from which a tall bracket is built."""
    stacks, growing = list[Box](), list[int]()
    for piece in sorted(pieces, key=lambda piece: piece.bottom):
        growing = [index for index in growing if stacks[index].top + TOUCH_POINTS >= piece.bottom]
        touched = (index for index in growing if stacks[index].left < piece.right and piece.left < stacks[index].right)
        if (below := next(touched, None)) is None:
            growing.append(len(stacks))
            stacks.append(piece)
        else:
            stacks[below] = Box.around([stacks[below], piece])
    return stacks


def _is_drawn_at(part: Part, bracket: Box) -> bool:
    return part.box.left < (bracket.left + bracket.right) / 2 < part.box.right


def _hangs_below(part: Part, bracket: Box) -> bool:
    """Return whether a part is one of TeX's tall signs in the next line. They are unknown, and hang from their baseline."""
    return part.span.text == UNKNOWN and part.span.baseline < bracket.bottom + BASELINE_MARGIN_POINTS


def _has_limits(rows: Sequence[Sequence[Part]]) -> bool:
    """Return whether some rows are set smaller than others, as the limits of a sum are. Fractions may be, in a matrix too."""
    sizes = [largest(row).size for row in rows if not any(part.is_formula for part in row)]
    return bool(sizes) and min(sizes) < MAX_SCRIPT_SIZE * max(largest(row).size for row in rows)


def _environment(bracket: str, width_ems: float) -> str:
    named = (name for name, characters in ENVIRONMENTS.items() if any(each in characters for each in bracket))
    return next(named, "vmatrix" if width_ems < MAX_BAR_WIDTH_EMS else "pmatrix")


def _grid(rows: Sequence[Sequence[Part]]) -> str:
    """Write the rows of a matrix. A column ends at a gap that runs through all of them."""
    first, *others = sorted((part.span for row in rows for part in row), key=lambda span: span.left)
    starts, right = list[float](), first.right
    for span in others:
        if span.left - right > MIN_COLUMN_GAP_EMS * span.size:
            starts.append(span.left)
        right = max(right, span.right)
    written = []
    for row in rows:
        cells = [list[Part]() for _ in range(len(starts) + 1)]
        for part in row:
            cells[bisect_right(starts, part.span.left)].append(part)
        written.append(" & ".join(map(row_text, cells)))
    return r" \\ ".join(written)
