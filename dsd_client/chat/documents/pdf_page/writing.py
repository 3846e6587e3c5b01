"""Writes positioned lines as plain text. Spaces keep cells in their columns, and marks show raised, lowered and struck text."""

import re
import statistics
from collections import Counter
from itertools import groupby, pairwise
from typing import NamedTuple

from dsd_client.chat.documents.pdf_page.bidi import RIGHT_TO_LEFT, is_mostly_right_to_left, reading_order
from dsd_client.chat.documents.pdf_page.lines import CHARACTER_EMS, UNPLACED, Gap, Line, Span, Style

CELL_GAP_EMS = {Gap.NONE: 2.0, Gap.SPACE: 2.0, Gap.JUMP: 0.9}
"""The gaps that always part two cells. Justified text stretches its spaces to less."""
MIN_SPACE_SHARE = 0.1
"""If this share of a page's gaps has a space character, a gap without one is more than a gap between words."""
NEARBY_LINES = 3
JUSTIFIED_TOLERANCE_EMS = 0.1
"""The most by which the gaps of a justified line differ, and the edges of two such lines."""
CELL_SEPARATION = 2
MIN_COLUMN_EMS = 0.3
"""The least width that one character of the output stands for."""
MAX_COLUMNS = 400
MIN_INDENT_COLUMNS = 2
PROSE_INDENT, PROSE_LINES, PROSE_CHARACTERS = 20, 12, 25
"""A block with at least this indentation, this many lines and this median length is a column of prose."""
MAX_SCRIPT_SIZE = 0.92
MAX_BODY_SIZE = 1.8
"""Text that is larger still than its neighbours is a drop capital, and no base of an exponent."""
MIN_SCRIPT_SHIFT_EMS, MIN_FULL_SIZE_SHIFT_EMS, MAX_SCRIPT_SHIFT_EMS = 0.04, 0.25, 0.7
"""LibreOffice lowers an index by less than 0.1 em. Text in the line's own size must be shifted clearly."""
MAX_MARK_CHARACTERS = 3
"""A longer word that stands free is no footnote mark or exponent, whatever its baseline."""


class _Cell(NamedTuple):
    start: float
    """The distance from the page's edge at which lines start: the left one, or the right one in Arabic and Hebrew."""
    text: str


def write_page(lines: list[Line]) -> str:
    if not lines:
        return ""
    is_mirrored = is_mostly_right_to_left("".join(span.text for line in lines for span in line.spans))
    rows = [[_cell(spans, is_mirrored) for spans in cells[:: -1 if is_mirrored else 1]] for cells in _split_cells(lines)]
    placed = [row for row, line in zip(rows, lines, strict=True) if line.spans[0].style not in UNPLACED]
    margin = min((row[0].start for row in placed or rows), default=0.0)
    unit = _column_width(lines, rows)
    texts = list[str]()
    for is_code, group in groupby(zip(lines, rows, strict=True), key=lambda pair: _is_code(*pair)):
        block = list(group)
        if is_code:
            texts += _write_code(block, margin, unit)
        else:
            for line, row in block:
                texts.append(row[0].text if _is_flush(line, row, is_mirrored) else _write_row(row, margin, unit))
    return "\n".join(_dedent_prose(texts, lines))


def _is_flush(line: Line, row: list[_Cell], is_mirrored: bool) -> bool:
    """Return whether a line's distance from the margin means nothing, as with a sentence in the other direction."""
    if len(row) > 1:
        return False
    is_sentence = len(row[0].text) >= PROSE_CHARACTERS
    return line.spans[0].style in UNPLACED or (is_sentence and is_mostly_right_to_left(row[0].text) != is_mirrored)


# -- columns -------------------------------------------------------------------------------------------------------------------


def _split_cells(lines: list[Line]) -> list[list[list[Span]]]:
    """Return each line's cells. In a tight table, a gap parts cells if it has no space and goes on in a nearby line."""
    gaps = Counter(span.gap for line in lines for span in line.spans[1:])
    has_spaces = gaps[Gap.SPACE] >= MIN_SPACE_SHARE * (gaps[Gap.SPACE] + gaps[Gap.JUMP])
    justified = {id(line) for pair in pairwise(lines) if _are_justified(*pair) for line in pair}
    jumps = [_jumps(line) if has_spaces and id(line) not in justified else [] for line in lines]
    rows = []
    for index, line in enumerate(lines):
        if id(line) in justified:
            rows.append([line.spans])
            continue
        neighbours = jumps[max(0, index - NEARBY_LINES) : index] + jumps[index + 1 : index + 1 + NEARBY_LINES]
        cells, nearby = [[line.spans[0]]], [jump for each in neighbours for jump in each]
        for before, span in pairwise(line.spans):
            is_wide = span.left - before.right > CELL_GAP_EMS[span.gap] * line.size
            if span.style is before.style is Style.MONOSPACED and (span.gap is Gap.SPACE or not has_spaces):
                is_wide = False  # Its spaces can be counted.
            is_aligned = span.gap is Gap.JUMP and any(left < span.left and before.right < right for left, right in nearby)
            if is_wide or is_aligned:
                cells.append([])
            cells[-1].append(span)
        rows.append(cells)
    return rows


def _are_justified(upper: Line, lower: Line) -> bool:
    """Return whether two lines are justified prose. PDFium reports LibreOffice's stretched spaces as gaps without a space."""
    tolerance = JUSTIFIED_TOLERANCE_EMS * upper.size
    if abs(upper.left - lower.left) > tolerance or abs(upper.right - lower.right) > tolerance:
        return False
    # In a table of equally wide numbers, the gaps are even too, but they lie below each other.
    is_grid = all(abs(above.left - below.left) <= tolerance for above, below in zip(upper.spans, lower.spans, strict=False))
    return not is_grid and _is_evenly_spaced(upper) and _is_evenly_spaced(lower)


def _is_evenly_spaced(line: Line) -> bool:
    gaps = [(span.left - before.right) / line.size for before, span in pairwise(line.spans) if span.gap is not Gap.NONE]
    return len(gaps) > 1 and max(gaps) - min(gaps) <= JUSTIFIED_TOLERANCE_EMS and max(gaps) < CELL_GAP_EMS[Gap.SPACE]


def _jumps(line: Line) -> list[tuple[float, float]]:
    if any(RIGHT_TO_LEFT.match(span.text) for span in line.spans[:: len(line.spans) // 2 + 1]):
        return []  # PDFium loses many of its spaces.
    return [(before.right, span.left) for before, span in pairwise(line.spans) if span.gap is Gap.JUMP]


def _cell(spans: list[Span], is_mirrored: bool) -> _Cell:
    return _Cell(-spans[-1].right if is_mirrored else spans[0].left, write_spans(spans, is_mirrored))


def _column_width(lines: list[Line], rows: list[list[_Cell]]) -> float:
    """Return the points that one character stands for: few enough that no cell pushes the next out of its column."""
    size = statistics.median(line.size for line in lines)
    fitting = [(after.start - cell.start) / (len(cell.text) + CELL_SEPARATION) for row in rows for cell, after in pairwise(row)]
    return max(MIN_COLUMN_EMS * size, min([CHARACTER_EMS * size, *fitting]))


def _columns(points: float, unit: float) -> int:
    return round(min(MAX_COLUMNS, max(0.0, points / unit)))


def _write_row(row: list[_Cell], margin: float, unit: float) -> str:
    indent = _columns(row[0].start - margin, unit)
    text = " " * indent + row[0].text if indent >= MIN_INDENT_COLUMNS else row[0].text
    for cell in row[1:]:
        text = (text + " " * CELL_SEPARATION).ljust(_columns(cell.start - margin, unit)) + cell.text
    return text


def _is_code(line: Line, row: list[_Cell]) -> bool:
    return len(row) == 1 and all(span.style is Style.MONOSPACED for span in line.spans)


def _pitch(span: Span) -> float:
    return max((span.right - span.left) / len(span.text), MIN_COLUMN_EMS * span.size)


def _write_code(block: list[tuple[Line, list[_Cell]]], margin: float, unit: float) -> list[str]:
    """Indent monospaced lines against each other by their own characters' width."""
    start = min(cell.start for _, [cell] in block)
    pitch = statistics.median(_pitch(span) for line, _ in block for span in line.spans)
    indent = _write_row([_Cell(start, "")], margin, unit)
    return [indent + " " * _columns(cell.start - start, pitch) + cell.text for _, [cell] in block]


def _dedent_prose(texts: list[str], lines: list[Line]) -> list[str]:
    """Remove the indentation of a page's second column, which would cost tokens on every line."""
    dedented = list[str]()
    for is_indented, group in groupby(texts, key=lambda text: text.startswith(" " * PROSE_INDENT)):
        block, first = list(group), lines[len(dedented)]
        starts_again = bool(dedented) and first.baseline - lines[len(dedented) - 1].baseline > PROSE_LINES * first.size
        is_prose = len(block) >= PROSE_LINES and statistics.median(len(text.strip()) for text in block) >= PROSE_CHARACTERS
        indent = min(len(text) - len(text.lstrip()) for text in block) if is_indented and starts_again and is_prose else 0
        dedented += [text[indent:] for text in block]
    return dedented


# -- within a cell -------------------------------------------------------------------------------------------------------------


class _Piece(NamedTuple):
    text: str
    script: str = ""
    """The mark of raised or lowered text."""
    is_struck: bool = False


def write_spans(spans: list[Span], is_page_right_to_left: bool = False) -> str:
    """Return the text of adjacent spans in reading order."""
    if not spans:
        return ""
    spaces = ["", *map(_space, spans, spans[1:])]
    plain = "".join(space + span.text for space, span in zip(spaces, spans, strict=True))
    scripts = _scripts(spans)
    is_visual = RIGHT_TO_LEFT.search(plain) and any(RIGHT_TO_LEFT.search(span.text) and _is_printed(span) for span in spans)
    if not (is_visual or any(scripts) or any(span.is_struck for span in spans)):
        return plain
    pieces = list[_Piece]()
    for space, span, script in zip(spaces, spans, scripts, strict=True):
        if space:
            pieces.append(_Piece(space, script if script == pieces[-1].script else "", span.is_struck and pieces[-1].is_struck))
        pieces.append(_Piece(span.text, script, span.is_struck))
    if is_visual:
        order = reading_order([piece.text for piece in pieces], is_page_right_to_left)
        pieces = [pieces[index]._replace(text=text) for index, text in order]
    runs = ((is_struck, _with_scripts(list(run))) for is_struck, run in groupby(pieces, key=lambda piece: piece.is_struck))
    return "".join(f"~~{text}~~" if is_struck else text for is_struck, text in runs)


def _is_printed(span: Span) -> bool:
    return span.style not in (Style.ENTERED, *UNPLACED)


def _space(before: Span, span: Span) -> str:
    if span.gap is Gap.NONE:
        return ""
    if span.style is before.style is Style.MONOSPACED:
        return " " * max(1, _columns(span.left - before.right, _pitch(before)))
    return " "


def _scripts(spans: list[Span]) -> list[str]:
    """Return "^" for each raised span, "_" for each lowered one, and "" for the others."""
    if all(span.baseline == spans[0].baseline for span in spans):
        return [""] * len(spans)
    lengths = Counter[tuple[float, float]]()
    for span in spans:
        lengths[round(span.size, 1), round(span.baseline, 1)] += len(span.text)
    [((common_size, _), _)] = lengths.most_common(1)
    candidates = (setting for setting in lengths if setting[0] <= MAX_BODY_SIZE * common_size)
    size, baseline = max(candidates, key=lambda setting: (setting[0], lengths[setting]))
    scripts = list[str]()
    for span in spans:
        is_attached = span.gap is Gap.NONE or len(span.text) <= MAX_MARK_CHARACTERS or any(scripts[-1:])
        scripts.append(_script(span, baseline, size) if is_attached else "")
    return scripts


def _script(span: Span, baseline: float, size: float) -> str:
    shift = span.baseline - baseline
    is_smaller = span.size <= MAX_SCRIPT_SIZE * size
    least = MIN_SCRIPT_SHIFT_EMS if is_smaller else MIN_FULL_SIZE_SHIFT_EMS
    is_shifted = least * size <= abs(shift) <= MAX_SCRIPT_SHIFT_EMS * size
    is_measured = span.style in (Style.PLAIN, Style.MONOSPACED)
    if not (is_shifted and is_measured and (is_smaller or (span.gap is Gap.NONE and span.size <= size / MAX_SCRIPT_SIZE))):
        return ""
    return "^" if shift > 0 else "_"


def _with_scripts(pieces: list[_Piece]) -> str:
    """Write raised and lowered text as LaTeX does, with braces where its end would be unclear."""
    runs = [(script, "".join(piece.text for piece in run)) for script, run in groupby(pieces, key=lambda piece: piece.script)]
    written = []
    for (script, text), (_, following) in pairwise([*runs, ("", "")]):
        is_number = re.fullmatch(r"[-+−]?\d+", text) and not following[:1].isdigit()
        is_word = text.isalpha() and not following[:1].isalnum()
        if not script or not any(map(str.isalnum, text)):  # A sign such as * or ® is clear without a mark.
            written.append(text)
        else:
            written.append(f"{script}{text}" if is_number or is_word else f"{script}{{{text}}}")
    return "".join(written)
