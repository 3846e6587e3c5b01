"""The text of a page while its formulas are folded, and how a formula's rows are found and written."""

import math
import re
from bisect import bisect_left, bisect_right, insort
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

from dsd_client.chat.documents.pdf_page.lines import Box, Gap, Line, Span, Style
from dsd_client.chat.documents.pdf_page.writing import MAX_SCRIPT_SIZE, write_spans

UNCLEAR = "[unclear formula]"
BRACKET = re.compile("[][(){}|‖∣∥⎛-⎭\uf8e5-\uf8fe\ufffd]+")
"""Brackets, their pieces, and the unknown characters as which TeX's come."""
INK_EMS = 0.7
"""The height of a digit above its baseline."""
AXIS_EMS, MAX_AXIS_EMS = 0.25, 0.45
"""The usual and the greatest height of a formula's axis above its baseline. A fraction's bar lies on it."""
MAX_NEIGHBOUR_GAP_EMS = 0.9
"""The most space between the parts of a formula. Columns of prose are further apart."""
MIN_SPACE_EMS = 0.1
EDGE_EMS = 0.25
"""How far the edges or the centres of two parts may differ that are meant to align."""
TOUCH_POINTS = 0.3
"""The most space between shapes that touch."""
SEARCH_POINTS = 48.0
"""How far above and below a bar its text is looked for."""


@dataclass(slots=True, eq=False)
class Part:
    """A span, or a formula that was folded into one."""

    span: Span
    box: Box
    """The part's ink, without descenders."""
    line: int
    """The index of the line that it belongs to."""
    is_formula: bool = False


class Parts:
    """The parts of one page."""

    def __init__(self, lines: list[Line]) -> None:
        self._lines = lines
        self._all = [_part(span, index) for index, line in enumerate(lines) for span in line.spans]
        plain = (part for part in self._all if part.span.style is Style.PLAIN and math.isfinite(sum(part.box)))
        self._open = sorted(plain, key=_bottom)
        """The parts that may yet be folded."""
        self._folded = set[Part]()

    def between(self, bottom: float, top: float) -> list[Part]:
        """Return the parts that may yet be folded and whose bottom lies in a range of y."""
        return self._open[bisect_left(self._open, bottom, key=_bottom) : bisect_right(self._open, top, key=_bottom)]

    def fold(self, members: Sequence[Part], text: str, box: Box, baseline: float, size: float) -> None:
        """Replace `members` by one formula."""
        span = Span(text, box.left, box.right, baseline, size)
        formula = Part(span, box, min(part.line for part in members), is_formula=True)
        for part in set(members):
            del self._open[self._open.index(part, bisect_left(self._open, part.box.bottom, key=_bottom))]
        insort(self._open, formula, key=_bottom)
        self._all.append(formula)
        self._folded.update(members)

    def formulas(self) -> list[Part]:
        """Return the formulas that are not within another."""
        return [part for part in self._open if part.is_formula]

    def lines(self) -> list[Line]:
        """Return the lines, in which each formula has joined the text on both of its sides. Call this last."""
        changed = {part.line for part in self._folded}
        by_line = defaultdict[int, list[Part]](list)
        for part in self._all:
            if part not in self._folded:
                by_line[part.line].append(part)
        for formula in self.formulas():
            near = self.between(formula.box.bottom - SEARCH_POINTS, formula.box.top)
            first, *later = sorted({formula.line, *(part.line for part in near if _continues(part.span, formula))})
            for part in (part for index in later for part in by_line.pop(index)):
                part.line = first
                by_line[first].append(part)
            changed.add(first)
        return [Line.of(_spaced(by_line[index])) if index in changed else self._lines[index] for index in sorted(by_line)]


def extent(parts: Iterable[Part]) -> Box:
    return Box.around(part.box for part in parts)


def largest(parts: Iterable[Part]) -> Span:
    return max((part.span for part in parts), key=lambda span: (round(span.size, 1), span.right - span.left))


def rows_of(parts: Iterable[Part]) -> list[list[Part]]:
    """Return the parts in rows from top to bottom. Exponents and indices overlap their base, and so belong to its row."""
    rows, floor = list[list[Part]](), math.inf
    for part in sorted(parts, key=lambda part: -part.box.top):
        if part.box.top <= floor:
            rows.append([])
        rows[-1].append(part)
        floor = min(floor, part.box.bottom)
    return rows


def row_text(parts: Sequence[Part]) -> str:
    """Write a row. It is unclear if a letter or a digit stands above or below one of full size."""
    if not parts:
        return ""
    spans = _spaced(parts)
    full_size = MAX_SCRIPT_SIZE * largest(parts).size
    symbols = [span for span in spans if any(map(str.isalnum, span.text))]
    overlapping = (pair for pair in pairwise(symbols) if pair[0].right - pair[1].left > EDGE_EMS * full_size)
    is_jumbled = any(span.size > full_size for pair in overlapping for span in pair)
    text = write_spans(spans)
    return f"{text} {UNCLEAR}" if is_jumbled else text


def setting_beside(neighbours: Iterable[Span], axis: float, own_size: float) -> tuple[float, float]:
    """Return the baseline and the size of a formula whose axis is at this y: those of the text beside it, if there is any."""
    texts = (span for span in neighbours if not BRACKET.fullmatch(span.text))  # Tall brackets have odd baselines and sizes.
    level = max((span for span in texts if is_on_axis(span, axis)), key=lambda span: span.size, default=None)
    return (level.baseline, level.size) if level else (axis - AXIS_EMS * own_size, own_size)


def is_on_axis(span: Span, axis: float) -> bool:
    return -AXIS_EMS * span.size < axis - span.baseline <= MAX_AXIS_EMS * span.size


def is_adjacent(span: Span, box: Box) -> bool:
    """Return whether a span is next to a box's range of x, on either side."""
    return -EDGE_EMS * span.size < max(box.left - span.right, span.left - box.right) < MAX_NEIGHBOUR_GAP_EMS * span.size


def _continues(span: Span, formula: Part) -> bool:
    is_level = abs(span.baseline - formula.span.baseline) < MAX_AXIS_EMS * max(span.size, formula.span.size)
    return is_level and is_adjacent(span, formula.box)


def _spaced(parts: Sequence[Part]) -> list[Span]:
    """Return the spans from left to right, with a space wherever there is room for one."""
    ordered = sorted((part.span for part in parts), key=lambda span: span.left)
    spans = ordered[:1]
    for before, span in pairwise(ordered):
        gap = Gap.JUMP if span.left - before.right > MIN_SPACE_EMS * span.size else Gap.NONE
        spans.append(span if span.gap is Gap.SPACE else replace(span, gap=gap))
    return spans


def _part(span: Span, line: int) -> Part:
    return Part(span, Box(span.left, span.baseline, span.right, span.baseline + INK_EMS * span.size), line)


def _bottom(part: Part) -> float:
    return part.box.bottom
