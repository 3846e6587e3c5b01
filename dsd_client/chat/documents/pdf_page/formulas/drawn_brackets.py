"""Finds the brackets of matrices that are drawn with plain lines, as in a diagram or on a web page."""

import re
from collections.abc import Iterator, Sequence

from dsd_client.chat.documents.pdf_page.formulas.bars import Strokes
from dsd_client.chat.documents.pdf_page.formulas.matrices import assembled, bracket_pairs, is_narrow
from dsd_client.chat.documents.pdf_page.formulas.parts import TOUCH_POINTS, Parts, is_adjacent, is_on_axis
from dsd_client.chat.documents.pdf_page.lines import Box
from dsd_client.chat.documents.pdf_page.placement import MAX_RULE_POINTS

MAX_SERIF_POINTS = 10.0
"""A longer stroke at the end of an upright one is the rule of a table or a frame."""
MAX_CANDIDATES = 500
"""A page with more upright strokes is a chart or a large table, and comparing them takes quadratic time."""
OPERATOR = re.compile("[=≠≈×·⋅]")


def drawn_brackets(strokes: Strokes, bends: Sequence[Box]) -> list[Box]:
    """Return the slim bends, and each upright stroke that is no part of a table or a frame, together with its serifs."""
    brackets = [bend for bend in bends if bend.width <= MAX_SERIF_POINTS]
    uprights = strokes.uprights()
    if len(brackets) + len(uprights) > MAX_CANDIDATES:
        return []
    for upright in assembled(uprights):
        ends = (strokes.between(y - MAX_RULE_POINTS, y + MAX_RULE_POINTS) for y in (upright.bottom, upright.top))
        serifs = [stroke for level in ends for stroke in level if _is_serif(stroke, upright)]
        if all(serif.width <= MAX_SERIF_POINTS for serif in serifs):
            brackets.append(Box.around([upright, *serifs]))
    return brackets


def drawn_pairs(brackets: Sequence[Box], parts: Parts) -> Iterator[tuple[Box, Box]]:
    """Yield the pairs that may enclose a matrix. Without serifs, only an operator beside them tells them from a table's rules.

    The two kinds are paired apart, since the bar of an augmented matrix closes nothing.
    """
    yield from bracket_pairs([bracket for bracket in brackets if bracket.width > MAX_RULE_POINTS])
    bars = [bracket for bracket in brackets if bracket.width <= MAX_RULE_POINTS]
    yield from (pair for pair in bracket_pairs(bars) if _has_operator(Box.around(pair), parts))


def _is_serif(stroke: Box, upright: Box) -> bool:
    is_touching = stroke.left - TOUCH_POINTS <= upright.right and upright.left <= stroke.right + TOUCH_POINTS
    return is_touching and not is_narrow(stroke)


def _has_operator(box: Box, parts: Parts) -> bool:
    beside = (part.span for part in parts.between(box.bottom, box.top) if is_adjacent(part.span, box))
    return any(is_on_axis(span, (box.bottom + box.top) / 2) and OPERATOR.search(span.text) for span in beside)
