"""Finds fractions and roots by their bars. Most of a page's rules are neither: they underline text or belong to a table."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from operator import attrgetter
from typing import NamedTuple

from dsd_client.chat.documents.pdf_page.characters import UNKNOWN
from dsd_client.chat.documents.pdf_page.formulas.parts import (
    BRACKET,
    EDGE_EMS,
    MAX_AXIS_EMS,
    MIN_SPACE_EMS,
    SEARCH_POINTS,
    TOUCH_POINTS,
    UNCLEAR,
    Part,
    Parts,
    extent,
    is_adjacent,
    is_on_axis,
    largest,
    row_text,
    rows_of,
    setting_beside,
)
from dsd_client.chat.documents.pdf_page.lines import Box, Span
from dsd_client.chat.documents.pdf_page.placement import MAX_RULE_POINTS

BESIDE_EMS = 0.1, 0.8
"""The heights of a fraction's bar above the baseline of its neighbour. It is highest in an exponent."""
MAX_BAR_GAP_EMS = 0.8
"""The most space between a bar and what stands on it or hangs below it."""
MAX_OVERHANG_EMS = 1.0
"""How much wider than its text a fraction's bar may be. A table's rules are wider still."""
MIN_LONE_RISE_EMS = 0.3
"""The least height of a numerator above a bar that has no neighbour. An underline is closer."""
MAX_SMALL_BAR_EMS = 3.0
"""A bar up to this width may be closer, as in a fraction that is set small."""
NEXT_ROW_EMS = 1.6
SAME_BASELINE_EMS = 0.02

_bottom = attrgetter("bottom")


class Strokes:
    """The thin lines of a page, in either direction."""

    def __init__(self, paths: Iterable[Box]) -> None:
        self._strokes = sorted({path for path in paths if min(path.width, path.height) <= MAX_RULE_POINTS}, key=_bottom)

    def between(self, bottom: float, top: float) -> list[Box]:
        return self._strokes[bisect_left(self._strokes, bottom, key=_bottom) : bisect_right(self._strokes, top, key=_bottom)]

    def uprights(self) -> list[Box]:
        return [stroke for stroke in self._strokes if stroke.height > MAX_RULE_POINTS]

    def free_bars(self) -> list[Box]:
        """Return the horizontal strokes whose ends meet no other, as they would in a table, from the narrowest on."""
        bars = (stroke for stroke in self._strokes if stroke.width > MAX_RULE_POINTS and not self._is_met(stroke))
        return sorted(bars, key=lambda bar: (bar.width, bar))

    def _is_met(self, bar: Box) -> bool:
        nearest_first = reversed(self.between(bar.bottom - SEARCH_POINTS, bar.top))
        level = (stroke for stroke in nearest_first if stroke.top >= bar.bottom and stroke is not bar)
        return any(each.left - TOUCH_POINTS <= x <= each.right + TOUCH_POINTS for each in level for x in (bar.left, bar.right))


class _Stack(NamedTuple):
    """A bar with a row of text on each side."""

    bar: Box
    upper: list[Part]
    lower: list[Part]
    others: list[Span]
    """The rest of the text near it."""

    @property
    def members(self) -> list[Part]:
        return self.upper + self.lower

    @property
    def box(self) -> Box:
        return extent(self.members)._replace(left=self.bar.left, right=self.bar.right)

    @property
    def size(self) -> float:
        return largest(self.members).size

    @property
    def text(self) -> str:
        return rf"\frac{{{row_text(self.upper)}}}{{{row_text(self.lower)}}}"


def fold_root(parts: Parts, bar: Box) -> bool:
    """Fold the root whose sign ends where `bar` starts, and return whether there is one."""
    near = parts.between(bar.bottom - SEARCH_POINTS, bar.top + MAX_RULE_POINTS)
    sign = next((part for part in reversed(near) if _is_root_sign(part.span, bar)), None)
    if sign is None:
        return False
    radicand = _row_at(bar, [part for part in _in_column(near, bar) if part.box.bottom < bar.bottom and part is not sign])
    if not radicand or not _is_within(radicand, bar):
        return False
    box, main = Box(sign.box.left, extent(radicand).bottom, bar.right, bar.top), largest(radicand)
    parts.fold([sign, *radicand], rf"\sqrt{{{row_text(radicand)}}}", box, main.baseline, main.size)
    return True


def fold_fraction(parts: Parts, bar: Box, strokes: Strokes) -> bool:
    """Fold the fraction of `bar`, and return whether it is one."""
    stack = _stack_at(parts, bar)
    if stack is None or not _is_centred(stack):
        return False
    neighbours = _neighbours(stack)
    if not (neighbours or _stands_alone(stack, strokes)):
        return False
    if base := next((span for span in neighbours if _is_base(span, bar)), None):
        parts.fold(stack.members, f"^{{{stack.text}}}", stack.box, base.baseline, base.size)
    else:
        parts.fold(stack.members, stack.text, stack.box, *setting_beside(neighbours, bar.bottom, stack.size))
    return True


def fold_unclear_fraction(parts: Parts, bar: Box) -> bool:
    """Fold and mark the rows of a bar on a formula's axis, although they fit it badly. Return whether it is such a bar."""
    stack = _stack_at(parts, bar)
    if stack is None:
        return False
    neighbours = [span for span in _neighbours(stack) if is_on_axis(span, bar.bottom)]
    if neighbours:
        parts.fold(stack.members, f"{stack.text} {UNCLEAR}", stack.box, *setting_beside(neighbours, bar.bottom, stack.size))
    return bool(neighbours)


def _is_root_sign(span: Span, bar: Box) -> bool:
    """Return whether a span is the sign of a root. TeX's tall ones are unknown characters that hang from their bar."""
    is_sign = span.text == "√" or (span.text == UNKNOWN and abs(span.baseline - bar.bottom) < MIN_SPACE_EMS * span.size)
    return is_sign and abs(span.right - bar.left) < EDGE_EMS * span.size


def _stack_at(parts: Parts, bar: Box) -> _Stack | None:
    """Return the rows at a bar, or None unless it has one on each side that it spans, and strikes neither out."""
    near = parts.between(bar.bottom - SEARCH_POINTS, bar.top + SEARCH_POINTS)
    column = _in_column(near, bar)
    upper = _row_at(bar, [part for part in column if part.box.bottom >= bar.bottom])
    if not upper or not _is_within(upper, bar):
        return None
    lower = _row_at(bar, [part for part in column if part.box.bottom < bar.bottom])
    if not lower or not _is_within(lower, bar) or is_on_axis(largest(lower), bar.bottom):
        return None
    members = {*upper, *lower}
    return _Stack(bar, upper, lower, [part.span for part in near if part not in members])


def _in_column(parts: Sequence[Part], bar: Box) -> list[Part]:
    left, right = bar.left + TOUCH_POINTS, bar.right - TOUCH_POINTS
    return [part for part in parts if part.span.left < right and left < part.span.right]


def _row_at(bar: Box, side: Sequence[Part]) -> list[Part]:
    """Return the row of `side`, which lies all above a bar or all below it, that is next to the bar, or [] if none is near."""
    rows = rows_of(side)
    if not rows:
        return []
    row = rows[-1] if side[0].box.bottom >= bar.bottom else rows[0]
    box = extent(row)
    return row if max(box.bottom - bar.top, bar.bottom - box.top) < MAX_BAR_GAP_EMS * largest(row).size else []


def _is_within(row: Sequence[Part], bar: Box) -> bool:
    box, margin = extent(row), EDGE_EMS * largest(row).size
    return bar.left - margin < box.left and box.right < bar.right + margin


def _is_centred(stack: _Stack) -> bool:
    """Return whether both rows are centred on their bar, and the wider one fills it."""
    bar, size, boxes = stack.bar, stack.size, (extent(stack.upper), extent(stack.lower))
    is_centred = all(abs(box.left + box.right - bar.left - bar.right) / 2 < EDGE_EMS * size for box in boxes)
    return is_centred and bar.width - max(box.width for box in boxes) < MAX_OVERHANG_EMS * size


def _neighbours(stack: _Stack) -> list[Span]:
    """Return the spans at whose middle a bar points, as at an equals sign."""
    lowest, highest = BESIDE_EMS
    adjacent = (span for span in stack.others if is_adjacent(span, stack.bar))
    beside = (span for span in adjacent if lowest * span.size <= stack.bar.bottom - span.baseline <= highest * span.size)
    return [span for span in beside if not _shares_row(span, stack)]


def _shares_row(span: Span, stack: _Stack) -> bool:
    return any(abs(span.baseline - largest(row).baseline) < SAME_BASELINE_EMS * span.size for row in (stack.upper, stack.lower))


def _stands_alone(stack: _Stack, strokes: Strokes) -> bool:
    """Return whether a bar without a neighbour is no underline, no rule of a table, and no line of a column's sum."""
    bar, upper = stack.bar, largest(stack.upper)
    if upper.baseline - bar.top < MIN_LONE_RISE_EMS * upper.size and bar.width > MAX_SMALL_BAR_EMS * upper.size:
        return False
    reach = NEXT_ROW_EMS * upper.size
    rules = [stroke for stroke in strokes.between(bar.bottom - reach, bar.top + reach) if stroke != bar]
    if any(abs(rule.left - bar.left) + abs(rule.right - bar.right) < TOUCH_POINTS for rule in rules):
        return False
    for span in (span for span in stack.others if not BRACKET.fullmatch(span.text)):
        is_label = _shares_row(span, stack) and not any(rule.left < span.middle < rule.right for rule in rules)
        is_above = 0 < span.baseline - upper.baseline < reach and bar.left < span.middle < bar.right
        if is_label or (is_above and span.text[-1].isdigit()):
            return False
    return True


def _is_base(span: Span, bar: Box) -> bool:
    """Return whether the fraction of a bar is the exponent of a span beside it. A letter may come as two surrogates."""
    is_attached = abs(bar.left - span.right) < EDGE_EMS * span.size and (span.text[-1].isalnum() or not span.text.isascii())
    return is_attached and bar.bottom - span.baseline > MAX_AXIS_EMS * span.size
