"""Folds all formulas of a page, and marks those of which something was not understood."""

import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from dsd_client.chat.documents.pdf_page.formulas.bars import Strokes, fold_fraction, fold_root, fold_unclear_fraction
from dsd_client.chat.documents.pdf_page.formulas.drawn_brackets import drawn_brackets, drawn_pairs
from dsd_client.chat.documents.pdf_page.formulas.matrices import bracket_pairs, fold_matrix, is_narrow, small_brackets
from dsd_client.chat.documents.pdf_page.formulas.parts import EDGE_EMS, UNCLEAR, Part, Parts
from dsd_client.chat.documents.pdf_page.lines import Box, Line
from dsd_client.chat.documents.pdf_page.objects import Graphics


class Folded(NamedTuple):
    lines: list[Line]
    drawings: set[Box]
    """The rules and shapes that belong to formulas."""
    has_unclear: bool


def fold_formulas(lines: list[Line], graphics: Graphics, glyphs: Sequence[Box]) -> Folded:
    """Fold the formulas of a page. `glyphs` are the boxes of its text objects, among which tall brackets are found."""
    strokes = Strokes(_finite(graphics.paths + graphics.pictures))  # dvips draws a rule as a picture.
    shapes = _finite(box for box, _ in graphics.shapes)
    bars = strokes.free_bars()
    pairs = [*bracket_pairs(_finite(glyphs) + shapes), *bracket_pairs(_finite(small_brackets(lines)))]
    drawn = drawn_brackets(strokes, _finite(graphics.bends))
    if not (bars or pairs or drawn):
        return Folded(lines, set(), has_unclear=False)

    parts = Parts(lines)
    used = {bar for bar in bars if fold_root(parts, bar) or fold_fraction(parts, bar, strokes)}
    used |= {bar for bar in bars if bar not in used and fold_unclear_fraction(parts, bar)}
    closed = set[Box]()
    for opening, closing in [*pairs, *drawn_pairs(drawn, parts)]:
        if opening not in closed and fold_matrix(parts, opening, closing):
            closed.add(closing)

    formulas = parts.formulas()
    unread = [bar for bar in bars if bar not in used] + [shape for shape in shapes if not is_narrow(shape)]
    for formula in formulas:
        within = {drawing for drawing in unread if _starts_in(drawing, formula)}
        if within and UNCLEAR not in formula.span.text:
            formula.span.text += f" {UNCLEAR}"
        used |= within
    return Folded(parts.lines(), used, any(UNCLEAR in formula.span.text for formula in formulas))


def _starts_in(drawing: Box, formula: Part) -> bool:
    """Return whether a drawing, such as an arrow, belongs to a formula. KaTeX's root signs are far wider than they show."""
    left, bottom, right, top = formula.box
    margin = EDGE_EMS * formula.span.size
    return left - margin < drawing.left < right and bottom - margin < drawing.bottom and drawing.top < top + margin


def _finite(boxes: Iterable[Box]) -> list[Box]:
    return [box for box in boxes if math.isfinite(sum(box))]
