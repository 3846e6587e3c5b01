"""Reads a page's characters and their positions from PDFium, as lines in its order."""

import ctypes
import functools
import math
import re
import statistics
import sys
import unicodedata
from collections.abc import Iterator
from dataclasses import replace
from itertools import compress, groupby, pairwise, repeat
from typing import Any, NamedTuple

import pypdfium2 as pdfium
import pypdfium2.raw as pdfium_c

from dsd_client.chat.documents.pdf_page.lines import CHARACTER_EMS, Box, Gap, Line, Span, Style
from dsd_client.chat.documents.pdf_page.objects import cluster_boxes
from dsd_client.chat.documents.pdf_page.shaping import MIN_SPACE_EMS, SHAPED, arrange_clusters, cluster_text

UNKNOWN = "\ufffd"
BROKEN_WORD = "\x02"
"""The character that PDFium writes for a hyphen and the line break after it."""
LINE = re.compile(f"[^\r\n{BROKEN_WORD}]+{BROKEN_WORD}?")
WORD = re.compile("[^ \t]+")
CONTROL = re.compile("[\0-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\ufffe\uffff]")
DOUBTFUL = re.compile(f"[{UNKNOWN}\ue000-\uf8ff]")
"""Unknown characters, and those for private use, which mean something only in their font."""
WORD_BULLETS = str.maketrans("\uf0b7\uf0a7", "••")
"""The bullets of the fonts Symbol and Wingdings, with which most lists from Word start."""
MAX_CONTROL_SHARE = 0.05
"""A font without a map to Unicode yields its glyph numbers. With more control characters than this, they are not ASCII."""
MONOSPACED_FONT = re.compile(rb"Mono(?!type)|Courier|Consol|Menlo|Monaco|Code|CMTT|SFTT")
FIXED_PITCH_FLAG = 1
MAX_FONT_NAME_BYTES = 128
DIRECTION_SAMPLES = 15
"""The characters that decide in which direction a page's text runs."""
MAX_SKEW = math.radians(5)
SAME_LINE_EMS = 0.6
"""The most by which the baselines of one line differ. Exponents are raised by up to 0.5 em, and lines are 1 em apart."""
PLAUSIBLE_CHARACTER_EMS = 0.1, 2.5
"""Outside of these widths, the font's size is in an unknown unit, as with Type 3 fonts."""


def _unchecked(function: Any, result: Any) -> Any:
    """Return a function of PDFium for the calls per character or word. ctypes' checks would cost more than the call."""
    bare = ctypes.PYFUNCTYPE(result)(ctypes.cast(function, ctypes.c_void_p).value or 0)
    bare.argtypes = None  # type: ignore[assignment]
    return bare


_unicode = _unchecked(pdfium_c.FPDFText_GetUnicode, ctypes.c_uint)
_is_unmapped = _unchecked(pdfium_c.FPDFText_HasUnicodeMapError, ctypes.c_int)
_is_generated = _unchecked(pdfium_c.FPDFText_IsGenerated, ctypes.c_int)
_text_object = _unchecked(pdfium_c.FPDFText_GetTextObject, ctypes.c_void_p)
_loose_box = _unchecked(pdfium_c.FPDFText_GetLooseCharBox, ctypes.c_int)


class _Setting(NamedTuple):
    """The attributes that the characters of one text object share."""

    baseline: float
    size: float
    style: Style


class Characters:
    """The text of a page, turned so that most of it runs from left to right.

    A call of PDFium costs as much as it needs to extract a character, so positions are asked per word where that suffices.
    """

    def __init__(self, page: pdfium.PdfPage, bounds: Box) -> None:
        self._page, self._bounds = page, bounds
        self._text_page = page.get_textpage()
        self._handle = self._text_page.raw
        self.count: int = self._text_page.count_chars()
        self.has_unknown = False
        """Whether `lines` has met characters whose meaning the PDF does not give."""
        self._settings = dict[int | None, _Setting]()
        self._rectangle, self._matrix = pdfium_c.FS_RECTF(), pdfium_c.FS_MATRIX()
        self._to_rectangle = ctypes.byref(self._rectangle)
        self._x, self._y = ctypes.c_double(), ctypes.c_double()
        samples = range(0, self.count, self.count // DIRECTION_SAMPLES + 1)
        angles = [self._angle(index) for index in samples if not pdfium_c.FPDFText_IsGenerated(self._handle, index)]
        self.quarters = statistics.mode(round(angle / (math.pi / 2)) % 4 for angle in angles or [0.0])
        """The right angles by which the page is turned clockwise."""

    def lines(self) -> list[Line]:
        lines = list[Line]()
        for line in (line for match in LINE.finditer(self._text) for line in _rows(self._spans(*match.span()))):
            if lines and _continues(lines[-1], line):
                lines[-1] = _joined(lines[-1], line)
            else:
                lines.append(line)
        if not SHAPED.search(self._text):
            return lines
        arranged = (arrange_clusters(line.spans) if _is_shaped(line) else line.spans for line in lines)
        return [Line.of(spans) for spans in arranged if spans]

    @functools.cached_property
    def _text(self) -> str:
        """One character for each of PDFium's indices."""
        indices = range(self.count)
        codes = map(_unicode, repeat(self._handle), indices)
        characters = [chr(code) if code <= sys.maxunicode else UNKNOWN for code in codes]
        for match in CONTROL.finditer("".join(characters)):
            is_hyphen = pdfium_c.FPDFText_IsHyphen(self._handle, match.start()) == 1
            characters[match.start()] = BROKEN_WORD if is_hyphen else UNKNOWN
        unmapped = list(compress(indices, map(_is_unmapped, repeat(self._handle), indices)))
        if sum(characters[index] in f"{UNKNOWN}\r\n\t" for index in unmapped) > MAX_CONTROL_SHARE * len(unmapped):
            for index in unmapped:
                characters[index] = UNKNOWN
        text = "".join(characters).translate(WORD_BULLETS)
        self.has_unknown = any(text[index] != " " for index in unmapped) or DOUBTFUL.search(text) is not None
        return text

    # -- spans -----------------------------------------------------------------------------------------------------------------

    def _spans(self, start: int, end: int) -> list[Span]:
        """Return what the page shows of one of PDFium's lines."""
        words = [match.span() for match in WORD.finditer(self._text, start, end)]
        if not words:
            return []
        first, last = words[0][0], words[-1][1] - 1
        if self._setting(first).style is Style.TURNED:
            spans = [self._span(first, last + 1, Gap.JUMP)]
        elif self._is_vertical(first, last):
            spans = [replace(self._span(first, last + 1, Gap.JUMP), size=self._setting(first).size, style=Style.VERTICAL)]
        elif SHAPED.search(self._text, start, end):
            spans = list(self._clusters(start, end))
        else:
            spans = [span for word in words for span in self._word(*word)]
        left, bottom, right, top = self._bounds.turned(self.quarters)
        level = (span for span in spans if bottom - span.size <= span.baseline <= top)
        return [span for span in level if left <= span.right and span.left <= right]

    def _is_vertical(self, first: int, last: int) -> bool:
        """Return whether a line is East Asian text that runs downwards."""
        if not any(unicodedata.east_asian_width(self._text[index]) in ("W", "F") for index in (first, last)):
            return False
        top, bottom, size = self._origin(first), self._origin(last), self._setting(first).size
        return abs(top.left - bottom.left) < size and top.bottom - bottom.bottom > SAME_LINE_EMS * size

    def _word(self, start: int, end: int) -> list[Span]:
        """Return a word's spans: one, unless its baseline changes."""
        gap = Gap.NONE
        if start and self._text[start - 1] in " \t":
            gap = Gap.JUMP if _is_generated(self._handle, start - 1) else Gap.SPACE
        if end - start == 1 or _text_object(self._handle, start) == _text_object(self._handle, end - 1):
            return [self._span(start, end, gap)]
        parts = [list(part) for _, part in groupby(range(start, end), key=lambda index: round(self._origin(index).bottom, 1))]
        return [self._span(part[0], part[-1] + 1, gap if part[0] == start else Gap.NONE) for part in parts]

    def _span(self, start: int, end: int, gap: Gap) -> Span:
        baseline, size, style = self._setting(start)
        left, right = self._extent(start, end - 1)
        pitch = (right - left) / (end - start)
        narrowest, widest = PLAUSIBLE_CHARACTER_EMS
        if style is not Style.TURNED and pitch > 0 and not narrowest * size <= pitch <= widest * size:
            size = pitch / CHARACTER_EMS
        return Span(self._text[start:end].replace(BROKEN_WORD, "-"), left, right, baseline, size, gap, style)

    def _clusters(self, start: int, end: int) -> Iterator[Span]:
        """Yield a span for each glyph or ActualText, and for each space that is a character of the page."""
        # In right-to-left text, only their lack of width betrays the spaces that PDFium has guessed.
        drawn = (index for index in range(start, end) if self._text[index] != " " or self._box(index).width > 0)
        for (origin, is_space), group in groupby(drawn, key=lambda index: (self._origin(index), self._text[index] in " \t")):
            indices = list(group)
            boxes = [self._box(index) for index in indices]
            text = cluster_text([(self._text[index], box.left) for index, box in zip(indices, boxes, strict=True)])
            if whole := self._cluster_boxes.get(self._object(indices[0])):
                boxes.append(whole.turned(self.quarters))
            left, right = min(origin.left, *(box.left for box in boxes)), max(box.right for box in boxes)
            baseline, size, style = self._setting(indices[0])
            yield Span(" " if is_space else text.replace(BROKEN_WORD, "-"), left, right, baseline, size, Gap.NONE, style)

    @functools.cached_property
    def _cluster_boxes(self) -> dict[bytes, Box]:
        return cluster_boxes(self._page)

    # -- single characters -----------------------------------------------------------------------------------------------------

    def _object(self, index: int) -> bytes:
        """Return the address of a character's text object."""
        return bytes(pdfium_c.FPDFText_GetTextObject(self._handle, index))

    def _setting(self, index: int) -> _Setting:
        address = _text_object(self._handle, index)
        if address not in self._settings:
            text_object = pdfium_c.FPDFText_GetTextObject(self._handle, index)
            skew = math.remainder(self._angle(index) - self.quarters * math.pi / 2, math.tau)
            style = Style.TURNED if abs(skew) > MAX_SKEW else self._style(index, text_object)
            self._settings[address] = _Setting(self._origin(index).bottom, self._size(index), style)
        return self._settings[address]

    def _style(self, index: int, text_object: Any) -> Style:
        if pdfium_c.FPDFTextObj_GetTextRenderMode(text_object) == pdfium_c.FPDF_TEXTRENDERMODE_INVISIBLE:
            return Style.INVISIBLE
        name, flags = ctypes.create_string_buffer(MAX_FONT_NAME_BYTES), ctypes.c_int()
        pdfium_c.FPDFText_GetFontInfo(self._handle, index, name, len(name), flags)
        return Style.MONOSPACED if flags.value & FIXED_PITCH_FLAG or MONOSPACED_FONT.search(name.value) else Style.PLAIN

    def _angle(self, index: int) -> float:
        pdfium_c.FPDFText_GetMatrix(self._handle, index, self._matrix)
        return _finite(math.atan2(self._matrix.b, self._matrix.a))

    def _size(self, index: int) -> float:
        pdfium_c.FPDFText_GetMatrix(self._handle, index, self._matrix)
        size = pdfium_c.FPDFText_GetFontSize(self._handle, index) * math.hypot(self._matrix.c, self._matrix.d)
        return abs(_finite(size)) or 1.0

    def _origin(self, index: int) -> Box:
        pdfium_c.FPDFText_GetCharOrigin(self._handle, index, self._x, self._y)
        return Box(self._x.value, self._y.value, self._x.value, self._y.value).turned(self.quarters)

    def _extent(self, first: int, last: int) -> tuple[float, float]:
        """Return the left and the right edge of two characters. On an upright page, this makes no boxes."""
        if self.quarters:
            one, other = self._box(first), self._box(last)
            return min(one.left, other.left), max(one.right, other.right)
        found = self._rectangle
        _loose_box(self._handle, first, self._to_rectangle)
        left, right = found.left, found.right
        _loose_box(self._handle, last, self._to_rectangle)
        return min(left, found.left), max(right, found.right)

    def _box(self, index: int) -> Box:
        found = self._rectangle
        _loose_box(self._handle, index, self._to_rectangle)
        box = Box(found.left, found.bottom, found.right, found.top)
        return box.turned(self.quarters) if self.quarters else box


def _finite(number: float) -> float:
    return number if math.isfinite(number) else 0.0


def _rows(spans: list[Span]) -> Iterator[Line]:
    """Yield the rows in one of PDFium's lines. It joins rows on a page with vertical text, and reverses them upside down."""
    breaks = [
        index
        for index, (before, span) in enumerate(pairwise(spans), start=1)
        if span.left < before.left and abs(span.baseline - before.baseline) > max(span.size, before.size)
    ]
    for start, end in pairwise([0, *breaks, len(spans)] if spans else []):
        line = Line.of(spans[start:end])
        if line.spans[0].left > line.spans[-1].left and not _is_shaped(line):
            line.spans.sort(key=lambda span: span.left)
            for before, span in pairwise(line.spans):
                span.gap = Gap.JUMP if span.left - before.right > MIN_SPACE_EMS * span.size else Gap.NONE
        yield line


def _is_shaped(line: Line) -> bool:
    return any(SHAPED.search(span.text) or span.text == " " for span in line.spans)


def _continues(line: Line, following: Line) -> bool:
    """Return whether PDFium has broken one line in two, as it does after an exponent."""
    if Style.VERTICAL in (line.spans[0].style, following.spans[0].style):
        return False
    size = max(line.size, following.size)
    is_level = abs(line.baseline - following.baseline) < SAME_LINE_EMS * size
    return is_level and (line.distance_to(following.left, following.right) > -size or _is_shaped(following))


def _joined(line: Line, following: Line) -> Line:
    first, second = (line, following) if line.left <= following.left else (following, line)
    start = second.spans[0]
    if start.gap is Gap.NONE and start.left - first.right > MIN_SPACE_EMS * start.size:
        start.gap = Gap.JUMP
    larger = max(line, following, key=lambda each: each.size)
    return Line(first.spans + second.spans, larger.baseline, larger.size)
