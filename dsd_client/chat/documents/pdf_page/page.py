"""Reads one page: its text with what was filled in and commented, and what else it shows.

The text keeps the order in which it is drawn, so columns of prose follow each other. What only position carries is added:

- Each row of a table is a line, with spaces that keep each cell in its column. Code and nested lists keep their indentation.
- Fractions, roots and matrices are written as in LaTeX.
- A form field's value stands on its label's line, or below a label above it. A field without a label has its name.
- Tick boxes and radio buttons become `[x]` or `[ ]`, and a list shows only its chosen options.
- A comment or a highlight stands below its line, as `[Comment by Ada on "the text": Why?]` or `[Marked: "the text"]`.
"""

import re
from contextlib import closing
from typing import NamedTuple

import pypdfium2 as pdfium
import pypdfium2.raw as pdfium_c

from dsd_client.chat.documents.files import too_much_text
from dsd_client.chat.documents.omissions import Omission
from dsd_client.chat.documents.pdf_page.annotations import Annotations, take_annotations
from dsd_client.chat.documents.pdf_page.characters import UNKNOWN, Characters
from dsd_client.chat.documents.pdf_page.formulas.folding import Folded, fold_formulas
from dsd_client.chat.documents.pdf_page.formulas.matrices import has_brackets
from dsd_client.chat.documents.pdf_page.lines import Box, Line, Style
from dsd_client.chat.documents.pdf_page.objects import MAX_PATHS, Graphics, read_graphics, text_boxes
from dsd_client.chat.documents.pdf_page.placement import MAX_RULE_POINTS, join_rows, place_comment, place_entries, strike_out
from dsd_client.chat.documents.pdf_page.writing import write_page

MIN_SCAN_SHARE = 0.5
"""The share of its page that a scan covers at least."""
MIN_PICTURE_SHARE = 0.02
"""Pictures that cover less of their page are taken for logos, unless they stand in a line of text."""
MAX_STAMP_CHARACTERS = 50
"""A scan with up to this much visible text, such as a scanner app's name or a page number, has no content."""
MAX_SCAN_CHARACTERS = 200
"""With more visible text, a full-page picture is a background or an illustration."""
MIN_COVERED_WORDS = 5
"""Fewer words under a picture are a page number or a heading that it covers, and not its text."""
MIN_DRAWING_SEGMENTS = 200
"""The segments of a chart's curves, or of a few words that are drawn as outlines."""
TICK_BOX_EMS = 0.6, 1.6
"""The sides of a tick box, in sizes of its label's font. Bullets are smaller."""
MAX_TICK_BOX_ASPECT = 1.2
MAX_LABEL_DISTANCE_EMS = 3.0
MIN_ICONS = 2
"""A single small picture beside text is taken for a logo."""
UNKNOWN_RUN = re.compile(f"{UNKNOWN}(?: ?{UNKNOWN})+")


class Page(NamedTuple):
    text: str
    omissions: list[Omission]
    has_content: bool
    """False if the text is empty, unreadable, or only a stamp on a scan."""


def read_page(pdf: pdfium.PdfDocument, index: int, max_characters: int) -> Page:
    """Read a page of a PDF whose forms are initialised. Raises InvalidDocument if it has more than `max_characters`."""
    page = pdf[index]
    bounds = Box(*page.get_bbox())  # Flattening turns a size that the page inherits into US Letter.
    annotations = take_annotations(page, pdf.formenv or None)
    if annotations.has_appearances:  # They become part of the page, once that is loaded again.
        pdfium_c.FPDFPage_Flatten(page, pdfium_c.FLAT_NORMALDISPLAY)
        page.close()
        page = pdf[index]
    with closing(page):
        characters = Characters(page, bounds)
        if characters.count > max_characters:
            raise too_much_text()
        lines, graphics = characters.lines(), read_graphics(page, characters.quarters)
        glyphs = text_boxes(page, characters.quarters) if has_brackets(lines) else []
    annotations = annotations.turned(characters.quarters)
    omissions = _unread_graphics(lines, graphics, annotations, bounds.turned(characters.quarters))
    folded = fold_formulas(lines, graphics, glyphs)
    found = {Omission.FONT: characters.has_unknown, Omission.FILES: annotations.has_files, Omission.FORMULA: folded.has_unclear}
    omissions += [omission for omission, applies in found.items() if applies]
    text = UNKNOWN_RUN.sub(UNKNOWN, _text(folded, graphics, annotations))
    is_stamp = Omission.SCAN in omissions and len(" ".join(text.split())) <= MAX_STAMP_CHARACTERS
    is_filled_in = bool(annotations.entries or annotations.comments)
    return Page(text, omissions, is_filled_in or (bool(text.replace(UNKNOWN, "").strip()) and not is_stamp))


def _text(folded: Folded, graphics: Graphics, annotations: Annotations) -> str:
    lines = join_rows(folded.lines)
    strike_out(lines, [path for path in graphics.paths if path not in folded.drawings], annotations.struck)
    place_entries(lines, annotations.entries)
    for comment in annotations.comments:
        place_comment(lines, comment)
    # PDFium gives a character beyond the Basic Multilingual Plane as two surrogates.
    return write_page(lines).encode("utf-16", "surrogatepass").decode("utf-16", "replace")


def _unread_graphics(lines: list[Line], graphics: Graphics, annotations: Annotations, bounds: Box) -> list[Omission]:
    area = bounds.width * bounds.height
    numbered = enumerate(graphics.pictures)
    unread = [picture for index, picture in numbered if not _has_ocr(picture, index >= graphics.pictures_below_text, lines)]
    covered = sum(picture.width * picture.height for picture in unread)
    visible = sum(len(span.text) for line in lines for span in line.spans)
    if unread and covered >= MIN_SCAN_SHARE * area and visible <= MAX_SCAN_CHARACTERS:
        return [Omission.SCAN]
    has_picture = covered > MIN_PICTURE_SHARE * area or any(_is_in_line(picture, lines) for picture in unread)
    segments = sum(count for box, count in graphics.shapes if not _is_bullet_or_box(box, lines))
    has_drawing = segments >= MIN_DRAWING_SEGMENTS or len(graphics.paths) >= MAX_PATHS or annotations.has_drawings
    is_only_drawn = not lines and bool(unread or graphics.shapes)
    has_ticks = _has_printed_ticks(lines, graphics.paths, unread, annotations)
    found = {Omission.PICTURE: has_picture or has_drawing or is_only_drawn, Omission.TICKS: has_ticks}
    return [omission for omission, applies in found.items() if applies]


def _has_printed_ticks(lines: list[Line], paths: list[Box], pictures: list[Box], annotations: Annotations) -> bool:
    """Return whether a page has tick boxes beside labels, or icons in a table's cells, that are no form fields."""

    def is_printed(box: Box) -> bool:
        return not any(box.overlaps(entry.box) for entry in annotations.entries)

    boxes = [path for path in paths if _is_tick_box(path, lines) and is_printed(path)]
    icons = [box for box in paths + pictures if _is_icon(box, lines) and is_printed(box)]
    return bool(boxes) or len(icons) >= MIN_ICONS


def _has_ocr(picture: Box, is_on_top: bool, lines: list[Line]) -> bool:
    """Return whether a picture has a text layer. OCR programs make that invisible, or draw the picture over it."""
    spans = (span for line in lines if picture.bottom < line.baseline < picture.top for span in line.spans)
    within = [span for span in spans if picture.left <= span.left and span.right <= picture.right]
    return any(span.style is Style.INVISIBLE for span in within) or (is_on_top and len(within) >= MIN_COVERED_WORDS)


def _level(box: Box, lines: list[Line]) -> list[Line]:
    return [line for line in lines if box.bottom - line.size / 2 <= line.baseline <= box.top]


def _labels(box: Box, lines: list[Line]) -> list[Line]:
    """Return the lines that run through a box or close beside it."""
    return [line for line in _level(box, lines) if line.distance_to(box.left, box.right) < MAX_LABEL_DISTANCE_EMS * line.size]


def _is_in_line(picture: Box, lines: list[Line]) -> bool:
    """Return whether a picture takes the place of words, as a formula or a signature does."""
    has_extent = min(picture.width, picture.height) > MAX_RULE_POINTS
    return has_extent and any(line.left < picture.left and picture.right < line.right for line in _labels(picture, lines))


def _is_square(box: Box) -> bool:
    return max(box.width, box.height) <= MAX_TICK_BOX_ASPECT * min(box.width, box.height)


def _is_bullet_or_box(box: Box, lines: list[Line]) -> bool:
    return _is_square(box) and any(box.width <= TICK_BOX_EMS[1] * line.size for line in _labels(box, lines))


def _is_tick_box(box: Box, lines: list[Line]) -> bool:
    smallest, largest = TICK_BOX_EMS
    return _is_square(box) and any(smallest * line.size <= box.width <= largest * line.size for line in _labels(box, lines))


def _is_icon(box: Box, lines: list[Line]) -> bool:
    """Return whether a box of a tick's size follows the text of its row. Bullets stand before theirs."""
    smallest, largest = TICK_BOX_EMS
    rows = _level(box, lines) if _is_square(box) else []
    return any(row.left < box.left and smallest * row.size <= box.width <= largest * row.size for row in rows)
