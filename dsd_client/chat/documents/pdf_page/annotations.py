"""Reads a page's form fields, text boxes and comments from PDFium."""

import ctypes
import html
import re
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import pypdfium2 as pdfium
import pypdfium2.raw as pdfium_c

from dsd_client.chat.documents.pdf_page.lines import Box

TICKED, UNTICKED = "[x]", "[ ]"
PASSWORD = "********"
PASSWORD_FLAG = 1 << 13
NOT_DISPLAYED = pdfium_c.FPDF_ANNOT_FLAG_HIDDEN | pdfium_c.FPDF_ANNOT_FLAG_NOVIEW
MAX_ENTRY_CHARACTERS = 60
"""A longer text box is a remark rather than the answer in a blank."""
WITHOUT_CONTENT = (pdfium_c.FPDF_ANNOT_LINK, pdfium_c.FPDF_ANNOT_POPUP)
TEXT_MARKUP = (
    pdfium_c.FPDF_ANNOT_HIGHLIGHT,
    pdfium_c.FPDF_ANNOT_UNDERLINE,
    pdfium_c.FPDF_ANNOT_SQUIGGLY,
    pdfium_c.FPDF_ANNOT_STRIKEOUT,
)
TEXT_IN_APPEARANCE = (
    pdfium_c.FPDF_ANNOT_WIDGET,
    pdfium_c.FPDF_ANNOT_FREETEXT,
    pdfium_c.FPDF_ANNOT_STAMP,
    pdfium_c.FPDF_ANNOT_WATERMARK,
)
COMMENTS = (pdfium_c.FPDF_ANNOT_TEXT, pdfium_c.FPDF_ANNOT_CARET)
BOXES = (pdfium_c.FPDF_FORMFIELD_CHECKBOX, pdfium_c.FPDF_FORMFIELD_RADIOBUTTON)
UNLISTED_FIELD = -1
"""The type of a widget in a document without a form, as after some programs have joined PDFs."""


class Entry(NamedTuple):
    """The value of a form field, or a text box."""

    box: Box
    text: str
    name: str = ""


class Comment(NamedTuple):
    box: Box
    text: str
    """Empty for a bare highlight."""
    author: str
    marked: list[Box]
    """The text that it highlights, underlines or strikes out."""


@dataclass(slots=True)
class Annotations:
    entries: list[Entry] = field(default_factory=list)
    comments: list[Comment] = field(default_factory=list)
    struck: list[Box] = field(default_factory=list)
    has_appearances: bool = False
    """Whether some have their text only in their appearance, such as stamps. All others have been hidden."""
    has_drawings: bool = False
    has_files: bool = False

    def turned(self, quarters: int) -> "Annotations":
        """Return them as they lie once the page has been turned clockwise by this many right angles."""

        def turn(boxes: list[Box]) -> list[Box]:
            return [box.turned(quarters) for box in boxes]

        entries = [entry._replace(box=entry.box.turned(quarters)) for entry in self.entries]
        comments = [each._replace(box=each.box.turned(quarters), marked=turn(each.marked)) for each in self.comments]
        return replace(self, entries=entries, comments=comments, struck=turn(self.struck))


def take_annotations(page: pdfium.PdfPage, form: Any) -> Annotations:
    """Return a page's annotations, and hide those that flattening must not repeat. `form` is PDFium's form handle, or None."""
    found = Annotations()
    for index in range(pdfium_c.FPDFPage_GetAnnotCount(page)):
        handle = pdfium_c.FPDFPage_GetAnnot(page, index)
        is_displayed = not pdfium_c.FPDFAnnot_GetFlags(handle) & NOT_DISPLAYED
        if is_displayed and _take(handle, form, found):
            found.has_appearances = True
        else:
            pdfium_c.FPDFAnnot_SetFlags(handle, pdfium_c.FPDF_ANNOT_FLAG_HIDDEN)
        pdfium_c.FPDFPage_CloseAnnot(handle)
    return found


def _take(handle: Any, form: Any, found: Annotations) -> bool:
    """Add an annotation to `found`, and return whether its appearance must be read too."""
    kind = pdfium_c.FPDFAnnot_GetSubtype(handle)
    if not handle or kind in WITHOUT_CONTENT:
        return False
    box = _box(handle)
    if kind == pdfium_c.FPDF_ANNOT_WIDGET:
        value = _value(handle, form)
        if value:
            name = _string(pdfium_c.FPDFAnnot_GetFormFieldAlternateName, form, handle)
            found.entries.append(Entry(box, value, name or _string(pdfium_c.FPDFAnnot_GetFormFieldName, form, handle)))
        return value == ""
    text = _string(pdfium_c.FPDFAnnot_GetStringValue, handle, b"Contents") or _rich_text(handle)
    if kind == pdfium_c.FPDF_ANNOT_FREETEXT and 0 < len(text) <= MAX_ENTRY_CHARACTERS:
        found.entries.append(Entry(box, text))
        return False
    marked = (_quadrilaterals(handle) or [box]) if kind in TEXT_MARKUP else []
    if kind == pdfium_c.FPDF_ANNOT_STRIKEOUT:
        found.struck += marked
    if text or (marked and kind != pdfium_c.FPDF_ANNOT_STRIKEOUT):
        found.comments.append(Comment(box, text, _string(pdfium_c.FPDFAnnot_GetStringValue, handle, b"T"), marked))
    if kind == pdfium_c.FPDF_ANNOT_FILEATTACHMENT:
        found.has_files = True
    elif kind not in (*TEXT_MARKUP, *TEXT_IN_APPEARANCE, *COMMENTS):
        found.has_drawings = True
    return kind in TEXT_IN_APPEARANCE and not (kind == pdfium_c.FPDF_ANNOT_FREETEXT and text)


def _value(widget: Any, form: Any) -> str | None:
    """Return what a form field shows, or None for a push button."""
    kind = pdfium_c.FPDFAnnot_GetFormFieldType(form, widget)
    if kind == pdfium_c.FPDF_FORMFIELD_PUSHBUTTON:
        return None
    # Viewers draw the appearance state. PDFium's own verdict misses LibreOffice's ticks.
    state = _string(pdfium_c.FPDFAnnot_GetStringValue, widget, b"AS")
    if state and kind in (*BOXES, UNLISTED_FIELD):
        return UNTICKED if state == "Off" else TICKED
    if kind == UNLISTED_FIELD:
        return _string(pdfium_c.FPDFAnnot_GetStringValue, widget, b"V")
    value = _string(pdfium_c.FPDFAnnot_GetFormFieldValue, form, widget)
    if kind in BOXES:
        own = _string(pdfium_c.FPDFAnnot_GetStringValue, widget, b"V") or value
        return TICKED if own == _string(pdfium_c.FPDFAnnot_GetFormFieldExportValue, form, widget) != "Off" else UNTICKED
    if kind in (pdfium_c.FPDF_FORMFIELD_COMBOBOX, pdfium_c.FPDF_FORMFIELD_LISTBOX):
        options = range(pdfium_c.FPDFAnnot_GetOptionCount(form, widget))
        chosen = [index for index in options if pdfium_c.FPDFAnnot_IsOptionSelected(form, widget, index)]
        return ", ".join(_string(pdfium_c.FPDFAnnot_GetOptionLabel, form, widget, index) for index in chosen) or value or None
    return PASSWORD if value and pdfium_c.FPDFAnnot_GetFormFieldFlags(form, widget) & PASSWORD_FLAG else value


def _string(getter: Callable[..., int], *arguments: Any) -> str:
    """Return the text from one of PDFium's functions that fill a buffer with UTF-16, on one line."""
    nbytes = getter(*arguments, None, 0)
    buffer = (ctypes.c_ushort * (nbytes // 2))()
    getter(*arguments, buffer, nbytes)
    lines = bytes(buffer).decode("utf-16-le", "replace").replace("\0", "").splitlines()
    return " / ".join(" ".join(line.split()) for line in lines if line.strip())


def _rich_text(handle: Any) -> str:
    return " ".join(html.unescape(re.sub("<[^<>]*>", " ", _string(pdfium_c.FPDFAnnot_GetStringValue, handle, b"RC"))).split())


def _box(handle: Any) -> Box:
    found = pdfium_c.FS_RECTF()
    pdfium_c.FPDFAnnot_GetRect(handle, found)
    return _around([found.left, found.right], [found.bottom, found.top])


def _quadrilaterals(handle: Any) -> list[Box]:
    boxes, found = [], pdfium_c.FS_QUADPOINTSF()
    for index in range(pdfium_c.FPDFAnnot_CountAttachmentPoints(handle)):
        if pdfium_c.FPDFAnnot_GetAttachmentPoints(handle, index, found):
            boxes.append(_around([found.x1, found.x2, found.x3, found.x4], [found.y1, found.y2, found.y3, found.y4]))
    return boxes


def _around(xs: list[float], ys: list[float]) -> Box:
    return Box(min(xs), min(ys), max(xs), max(ys))
