"""Extracts the text of a PDF with PDFium. A stranger's file could crash that, so only `pdf_worker.py` imports this."""

import re
from collections.abc import Iterator
from contextlib import closing

import pypdfium2 as pdfium
import pypdfium2.raw as pdfium_c

from dsd_client.documents.files import MAX_CHARACTERS, Document, InvalidDocument, too_much_text

MAX_PAGES = 2000
MAX_STAMP_CHARACTERS = 50
"""A page that is mostly a picture counts as a scan with up to this much text, such as a scanner app's name or a page number."""
MIN_SCAN_SHARE = 0.5
"""The share of its page that a scan covers at least."""
SCAN_NOTE = "[This page is a picture, which cannot be shown.]"
BROKEN_WORD = "\x02"
"""The text that PDFium writes for a hyphen and the line break after it."""
UNREADABLE = re.compile("[\0-\x08\x0b-\x1f\x7f-\x9f\ufffe\uffff]")
"""Control characters, which a font without a map to Unicode yields, and the CR of PDFium's line ends."""


def extract_pdf(content: bytes) -> Document:
    """Return a PDF's text, without a name. Pages are numbered, so that answers can cite them. Raises InvalidDocument."""
    try:
        with closing(pdfium.PdfDocument(content)) as pdf:
            pages = list(_pages(pdf))
    except pdfium.PdfiumError as error:
        if error.err_code in (pdfium_c.FPDF_ERR_PASSWORD, pdfium_c.FPDF_ERR_SECURITY):
            raise InvalidDocument("the PDF is encrypted", "save a copy without a password") from None
        raise InvalidDocument("the PDF is damaged or incomplete", "download or export it again") from None
    if all(not text or text.endswith(SCAN_NOTE) for text in pages):
        raise InvalidDocument("the PDF has no text, as is usual for a scan", "run OCR on it", "attach its pages as images")
    numbered = (f"[Page {number}]\n{text}".rstrip() for number, text in enumerate(pages, start=1))
    return Document("", "\n\n".join(numbered), len(pages))


def _pages(pdf: pdfium.PdfDocument) -> Iterator[str]:
    if len(pdf) > MAX_PAGES:
        raise InvalidDocument(f"the PDF has {len(pdf):,} pages, and the limit is {MAX_PAGES:,}", "attach a part of it")
    has_form = pdf.get_formtype() != pdfium_c.FORMTYPE_NONE
    free_characters = MAX_CHARACTERS
    for index in range(len(pdf)):
        if has_form:  # What was filled in becomes part of the page, once that is loaded again.
            with closing(pdf[index]) as page:
                pdfium_c.FPDFPage_Flatten(page, pdfium_c.FLAT_NORMALDISPLAY)
        with closing(pdf[index]) as page:
            characters = page.get_textpage()
            free_characters -= characters.count_chars()
            if free_characters < 0:
                raise too_much_text()
            text = UNREADABLE.sub("", characters.get_text_bounded().replace(BROKEN_WORD, "-\n")).strip()
            is_scan = len(text) <= MAX_STAMP_CHARACTERS and _is_picture(page)
        yield f"{text}\n{SCAN_NOTE}".lstrip() if is_scan else text


def _is_picture(page: pdfium.PdfPage) -> bool:
    width, height = page.get_size()
    bounds = (image.get_bounds() for image in page.get_objects([pdfium_c.FPDF_PAGEOBJ_IMAGE]))
    covered: float = sum((right - left) * (top - bottom) for left, bottom, right, top in bounds)
    return covered >= MIN_SCAN_SHARE * float(width * height)
