"""Reads what a page draws: its pictures and paths, and the extents of its glyph clusters."""

import ctypes
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import pypdfium2 as pdfium
import pypdfium2.raw as pdfium_c

from dsd_client.chat.documents.pdf_page.lines import Box

MAX_PATHS = 5000
"""A page with more paths is a drawing, and the rest of them is not measured."""
MAX_PLAIN_SEGMENTS = 5
"""The segments of a rectangle. Rules, borders and backgrounds have no more."""
BEND_SEGMENTS = 4
"""The segments of one curve, or of three joined lines."""


@dataclass(slots=True)
class Graphics:
    pictures: list[Box] = field(default_factory=list)
    pictures_below_text: int = 0
    """The number of the first pictures, after which some text is drawn."""
    paths: list[Box] = field(default_factory=list)
    shapes: list[tuple[Box, int]] = field(default_factory=list)
    """The paths that are neither lines nor rectangles, each with its number of segments."""
    bends: list[Box] = field(default_factory=list)
    """The paths that may be a bracket in one stroke."""


def read_graphics(page: pdfium.PdfPage, quarters: int) -> Graphics:
    """Return a page's graphics, turned clockwise by this many right angles."""
    graphics = Graphics()
    for kind, handle, matrix in _objects(page.raw):
        if kind == pdfium_c.FPDF_PAGEOBJ_TEXT:
            graphics.pictures_below_text = len(graphics.pictures)
        elif kind == pdfium_c.FPDF_PAGEOBJ_IMAGE:
            graphics.pictures.append(_bounds(handle, matrix).turned(quarters))
        elif kind == pdfium_c.FPDF_PAGEOBJ_PATH and len(graphics.paths) < MAX_PATHS:
            graphics.paths.append(_bounds(handle, matrix).turned(quarters))
            if (segments := pdfium_c.FPDFPath_CountSegments(handle)) > MAX_PLAIN_SEGMENTS:
                graphics.shapes.append((graphics.paths[-1], segments))
            elif segments == BEND_SEGMENTS and not _is_filled(handle):
                graphics.bends.append(graphics.paths[-1])
    return graphics


def text_boxes(page: pdfium.PdfPage, quarters: int) -> list[Box]:
    """Return the ink of each text object, turned clockwise by this many right angles."""
    texts = ((handle, matrix) for kind, handle, matrix in _objects(page.raw) if kind == pdfium_c.FPDF_PAGEOBJ_TEXT)
    return [_bounds(handle, matrix).turned(quarters) for handle, matrix in texts]


def cluster_boxes(page: pdfium.PdfPage) -> dict[bytes, Box]:
    """Return the box of each ActualText, by the addresses of its text objects. PDFium's own covers only the first of them."""
    clusters = defaultdict[bytes, dict[bytes, Box]](dict)
    for kind, handle, matrix in _objects(page.raw):
        if kind != pdfium_c.FPDF_PAGEOBJ_TEXT:
            continue
        for index in range(pdfium_c.FPDFPageObj_CountMarks(handle)):
            mark = pdfium_c.FPDFPageObj_GetMark(handle, index)
            if pdfium_c.FPDFPageObjMark_GetParamValueType(mark, b"ActualText") == pdfium_c.FPDF_OBJECT_STRING:
                clusters[bytes(mark)][bytes(handle)] = _bounds(handle, matrix)
    boxes = dict[bytes, Box]()
    for parts in clusters.values():
        boxes |= dict.fromkeys(parts, Box.around(parts.values()))
    return boxes


def _objects(parent: Any, matrix: pdfium.PdfMatrix | None = None) -> Iterator[tuple[int, Any, pdfium.PdfMatrix | None]]:
    """Yield the type and handle of each object in a page. Those in a form XObject come with its matrix."""
    if matrix is None:
        count, get = pdfium_c.FPDFPage_CountObjects, pdfium_c.FPDFPage_GetObject
    else:
        count, get = pdfium_c.FPDFFormObj_CountObjects, pdfium_c.FPDFFormObj_GetObject
    for index in range(count(parent)):
        handle = get(parent, index)
        kind = pdfium_c.FPDFPageObj_GetType(handle)
        if kind == pdfium_c.FPDF_PAGEOBJ_FORM:
            inner = pdfium_c.FS_MATRIX()
            pdfium_c.FPDFPageObj_GetMatrix(handle, inner)
            yield from _objects(handle, pdfium.PdfMatrix.from_raw(inner).multiply(matrix or pdfium.PdfMatrix()))
        else:
            yield kind, handle, matrix


def _is_filled(path: Any) -> bool:
    fill_mode, is_stroked = ctypes.c_int(), ctypes.c_int()
    pdfium_c.FPDFPath_GetDrawMode(path, fill_mode, is_stroked)
    return bool(fill_mode.value != pdfium_c.FPDF_FILLMODE_NONE)


def _bounds(handle: Any, matrix: pdfium.PdfMatrix | None) -> Box:
    edges = [ctypes.c_float() for _ in Box._fields]
    pdfium_c.FPDFPageObj_GetBounds(handle, *edges)
    box = Box(*(edge.value for edge in edges))
    return box if matrix is None else Box(*matrix.on_rect(*box))
