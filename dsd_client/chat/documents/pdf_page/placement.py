"""Moves what a PDF draws out of order to the line where a reader sees it: cells, entries, comments and strokes."""

from bisect import bisect_left, bisect_right, insort
from itertools import pairwise
from operator import attrgetter

from dsd_client.chat.documents.pdf_page.annotations import TICKED, UNTICKED, Comment, Entry
from dsd_client.chat.documents.pdf_page.lines import CHARACTER_EMS, UNPLACED, Box, Gap, Line, Span, Style
from dsd_client.chat.documents.pdf_page.writing import write_spans

SAME_ROW_EMS = 0.6
MIN_PROSE_EMS = 8.0
"""The narrowest column of prose. Amounts, dates and most labels are narrower."""
MAX_LEADING_EMS = 2.1
"""The distance of a paragraph's lines, up to double spacing."""
MIN_COLUMN_LINES = 3
MIN_FULL_LINE_EMS = 16.0
"""Two lines of this width beside each other are columns of prose, even if the second column has only that line."""
MAX_LABEL_RISE_EMS = 2.0
"""How far above its field a label may stand."""
MAX_RULE_POINTS = 2.0
STRIKE_EMS = 0.15, 0.5
"""The heights above the baseline at which a rule strikes text out."""
DEFAULT_SIZE = 10.0
MAX_QUOTED_CHARACTERS = 200

_baseline = attrgetter("baseline")


def join_rows(lines: list[Line]) -> list[Line]:
    """Join each line to an earlier one beside it, such as an amount to its row. Paragraphs keep their order."""
    in_paragraph = {id(line) for pair in pairwise(lines) if _is_paragraph(*pair) for line in pair}
    earlier, hosts = list[Line](), list[Line | None]()
    for line in lines:
        hosts.append(_line_beside(line, earlier))
        insort(earlier, line, key=_baseline)
    pairs = list(zip(lines, hosts, strict=True))
    heights = [line.baseline for line, host in pairs if id(line) in in_paragraph and id(host) in in_paragraph]
    columns = (min(heights), max(heights)) if len(heights) >= MIN_COLUMN_LINES else None

    def is_other_column(line: Line, host: Line) -> bool:
        if id(line) in in_paragraph:
            return True
        if id(host) in in_paragraph:
            return columns is not None or (_is_full(line) and _is_full(host))
        # Headings in columns stay apart. Further away, as below an invoice's two addresses, rows are joined again.
        reach = MIN_COLUMN_LINES * MAX_LEADING_EMS * line.size
        return columns is not None and columns[0] - reach <= line.baseline <= columns[1] + reach

    rows = dict[int, Line]()
    for line, host in pairs:
        row = line if host is None or is_other_column(line, host) else rows[id(host)]
        rows[id(line)] = row
        if row is not line:
            row.insert(line.spans)
    return [line for line in lines if rows[id(line)] is line]


def _is_paragraph(upper: Line, lower: Line) -> bool:
    is_wide = upper.right - upper.left >= MIN_PROSE_EMS * upper.size
    is_next = SAME_ROW_EMS * upper.size < upper.baseline - lower.baseline <= MAX_LEADING_EMS * upper.size
    if not (is_wide and is_next and upper.distance_to(lower.left, lower.right) < 0):
        return False
    return _is_unbroken(upper)


def _is_full(line: Line) -> bool:
    return line.right - line.left >= MIN_FULL_LINE_EMS * line.size and _is_unbroken(line)


def _is_unbroken(line: Line) -> bool:
    return all(after.left - before.right < MAX_LEADING_EMS * line.size for before, after in pairwise(line.spans))


def _line_beside(line: Line, earlier: list[Line]) -> Line | None:
    """Return the nearest line at the same height that leaves room for this one. `earlier` is sorted by baseline."""
    if line.spans[0].style in UNPLACED:
        return None
    reach = SAME_ROW_EMS * line.size
    level = _between(earlier, line.baseline - reach, line.baseline + reach)
    free = [other for other in level if all(line.distance_to(span.left, span.right) > 0 for span in other.spans)]
    upright = [other for other in free if other.spans[0].style not in UNPLACED]
    return min(upright, key=lambda other: other.distance_to(line.left, line.right), default=None)


def _between(lines: list[Line], bottom: float, top: float) -> list[Line]:
    return lines[bisect_left(lines, bottom, key=_baseline) : bisect_right(lines, top, key=_baseline)]


# -- annotations ---------------------------------------------------------------------------------------------------------------


def place_entries(lines: list[Line], entries: list[Entry]) -> None:
    """Put each entry on its label's line, or else on a line of its own below the text above it."""
    for box, text, name in sorted(entries, key=lambda entry: (-entry.box.top, entry.box.left)):
        level = [line for line in lines if box.bottom - line.size / 4 <= line.baseline <= box.top - line.size / 4]
        is_box = text in (TICKED, UNTICKED)
        # A box's label may stand on either side. Among labels equally near, the first line wins.
        host = min(level, key=lambda line: (not is_box and line.left > box.right, _distance(line, box)), default=None)
        if host is not None:
            covered = [span.right for span in host.spans if box.left < span.middle < box.right]
            host.insert([_entered(text, max([box.left, *covered]), box, host.baseline, host.size)])
            continue
        index = _index_below(lines, box)
        above = lines[index - 1] if index else None
        is_labelled = above is not None and above.baseline - box.top < MAX_LABEL_RISE_EMS * above.size
        size = above.size if above else DEFAULT_SIZE
        labelled = text if is_labelled or not name else f"{name}: {text}"
        lines.insert(index, Line.of([_entered(labelled, box.left, box, max(box.bottom, box.top - size), size)]))


def _entered(text: str, left: float, box: Box, baseline: float, size: float) -> Span:
    right = max(left, min(box.right, left + len(text) * CHARACTER_EMS * size))
    return Span(text, left, right, baseline, size, Gap.JUMP, Style.ENTERED)


def _distance(line: Line, box: Box) -> float:
    return max(0.0, line.distance_to(box.left, box.right))


def _index_below(lines: list[Line], box: Box) -> int:
    """Return the index after the nearest line that is not below a box."""
    distances = {
        index: line.baseline - box.bottom + _distance(line, box) / MIN_PROSE_EMS
        for index, line in enumerate(lines)
        if line.baseline >= box.bottom
    }
    return min(reversed(distances), key=distances.__getitem__, default=-1) + 1


def place_comment(lines: list[Line], comment: Comment) -> None:
    """Add a line for a comment, below the text that it concerns."""
    quoted = " ".join(filter(None, (write_spans(_spans_in(line, comment.marked)) for line in lines)))
    if len(quoted) > MAX_QUOTED_CHARACTERS:
        quoted = f"{quoted[: MAX_QUOTED_CHARACTERS // 2]} … {quoted[-MAX_QUOTED_CHARACTERS // 2 :]}"
    author = f" by {comment.author}" if comment.author else ""
    if comment.text:
        text = f"[Comment{author}" + (f' on "{quoted}"' if quoted else "") + f": {comment.text}]"
    elif quoted:
        text = f'[Marked{author}: "{quoted}"]'
    else:
        return
    index = _index_below(lines, comment.box)
    while index < len(lines) and lines[index].spans[0].style is Style.COMMENT:
        index += 1
    x, y = comment.box.left, comment.box.bottom - DEFAULT_SIZE
    lines.insert(index, Line.of([Span(text, x, x, y, DEFAULT_SIZE, Gap.NONE, Style.COMMENT)]))


def _spans_in(line: Line, boxes: list[Box]) -> list[Span]:
    level = [box for box in boxes if box.bottom <= line.baseline + line.size / 4 <= box.top]
    printed = line.spans if level and line.spans[0].style is not Style.COMMENT else []
    return [span for span in printed if any(box.left <= span.middle <= box.right for box in level)]


def strike_out(lines: list[Line], paths: list[Box], struck: list[Box]) -> None:
    """Mark the words that a rule or an annotation strikes out. A longer rule belongs to a chart or a table."""
    spans = [span for line in lines for span in _spans_in(line, struck)]
    lowest, highest = STRIKE_EMS
    ordered, largest = sorted(lines, key=_baseline), max((line.size for line in lines), default=0.0)
    for rule in (path for path in paths if path.height <= MAX_RULE_POINTS < path.width):
        y = (rule.bottom + rule.top) / 2
        for line in _between(ordered, y - largest, y):
            crossed = [span for span in line.spans if rule.left <= span.middle <= rule.right]
            is_at_height = lowest * line.size <= y - line.baseline <= highest * line.size
            if crossed and is_at_height and abs(rule.width - (crossed[-1].right - crossed[0].left)) < line.size:
                spans += crossed
    for span in spans:
        span.is_struck = True
