"""Extracts the text of a PDF with PDFium. A stranger's file could crash that, so only `pdf_worker.py` imports this."""

from collections.abc import Iterator
from contextlib import closing

import pypdfium2 as pdfium
import pypdfium2.raw as pdfium_c

from dsd_client.chat.documents.files import MAX_CHARACTERS, Document, InvalidDocument, too_much_text
from dsd_client.chat.documents.omissions import Omission, warnings_for
from dsd_client.chat.documents.pdf_page.page import Page, read_page

MAX_PAGES = 2000


def extract_pdf(content: bytes) -> Document:
    """Return a PDF's text, without a name. Pages are numbered, so that answers can cite them. Raises InvalidDocument."""
    try:
        with closing(pdfium.PdfDocument(content)) as pdf:
            whole_file = _omissions_of_file(pdf)
            pages = list(_pages(pdf))
    except pdfium.PdfiumError as error:
        if error.err_code in (pdfium_c.FPDF_ERR_PASSWORD, pdfium_c.FPDF_ERR_SECURITY):
            raise InvalidDocument("the PDF is encrypted", "save a copy without a password") from None
        raise InvalidDocument("the PDF is damaged or incomplete", "download or export it again") from None
    _require_text(pages)
    parts = [omission.note for omission in whole_file]
    places = {omission: list[int]() for omission in whole_file}
    for number, page in enumerate(pages, start=1):
        parts.append("\n".join(filter(None, [f"[Page {number}]", page.text, *(each.note for each in page.omissions)])))
        for omission in page.omissions:
            places.setdefault(omission, []).append(number)
    return Document("", "\n\n".join(parts), len(pages), warnings_for(places))


def _omissions_of_file(pdf: pdfium.PdfDocument) -> list[Omission]:
    found = {Omission.FILES: pdf.count_attachments() > 0, Omission.XFA: pdf.get_formtype() == pdfium_c.FORMTYPE_XFA_FULL}
    return [omission for omission, is_found in found.items() if is_found]


def _pages(pdf: pdfium.PdfDocument) -> Iterator[Page]:
    if len(pdf) > MAX_PAGES:
        raise InvalidDocument(f"the PDF has {len(pdf):,} pages, and the limit is {MAX_PAGES:,}", "attach a part of it")
    pdf.init_forms()
    free_characters = MAX_CHARACTERS
    for index in range(len(pdf)):
        page = read_page(pdf, index, free_characters)
        free_characters -= len(page.text)
        if free_characters < 0:
            raise too_much_text()
        yield page


def _require_text(pages: list[Page]) -> None:
    if any(page.has_content for page in pages):
        return
    remedies = "run OCR on it", "attach its pages as images"
    if any(Omission.FONT in page.omissions for page in pages):
        raise InvalidDocument("the PDF's fonts do not say which characters they draw", *remedies)
    raise InvalidDocument("the PDF has no text, as is usual for a scan", *remedies)
