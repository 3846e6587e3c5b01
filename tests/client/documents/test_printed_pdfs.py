"""PDFs that Chromium and LibreOffice have printed keep the meaning of their sources."""

import re
from functools import cache
from pathlib import Path

import pytest

from dsd_client.chat.documents.files import InvalidDocument
from dsd_client.chat.documents.omissions import Omission
from dsd_client.chat.documents.pdf_text import extract_pdf
from testbed.printers import PROGRAMS, printed

FOLDER = Path(__file__).parent / "printed"
BOTH = pytest.mark.parametrize("writer", PROGRAMS)


@cache
def fresh(name, writer):
    if PROGRAMS[writer] is None:
        pytest.skip(f"{writer} is not installed")
    return printed(FOLDER / f"{name}.html", writer)


def frozen(name, writer):
    return (FOLDER / f"{name}.{writer}.pdf").read_bytes()


@pytest.fixture(params=[frozen, pytest.param(fresh, marks=pytest.mark.faults("web"))])
def pdf_of(request):
    return request.param


def squeezed(text):
    return [" ".join(line.split()) for line in text.splitlines()]


def paragraphs(name):
    return re.findall(r"<p\b[^>]*>(.*?)</p>", (FOLDER / f"{name}.html").read_text("utf-8"))


def heading_above(text, header, row, cell):
    """Return the heading that is nearest to a cell, in the first lines that contain `header` and `row`."""
    header, row = (next(line for line in text.splitlines() if part in line) for part in (header, row))
    middle = row.index(cell) + len(cell) / 2
    headings = re.finditer(r"\S+( \S+)*", header)
    return min(headings, key=lambda heading: max(heading.start() - middle, middle - heading.end()))[0]


@BOTH
def test_raised_lowered_and_struck_text_is_marked(pdf_of, writer):
    document = extract_pdf(pdf_of("numbers", writer))
    assert squeezed(document.text)[1:5] == [
        "The fee is $450^2 a year. Use 10^6 cells, 10^-3 litres of H_2O, and stop on the 21^st day.",
        "The mask is 1011_2 and the area is x^{n+1}.",
        "^2 Before tax.",
        "Small print and large print share a baseline.",
    ]
    assert ("The price is ~~90~~ 70 euros." in document.text, document.warnings) == (True, ())


@BOTH
@pytest.mark.parametrize(
    ("header", "row", "cell", "heading"),
    [
        ("Balance", "Moor", "120.00", "Paid out"),
        ("Balance", "Reed", "120.00", "Paid in"),
        ("Balance", "Fen and Sons", "7.50", "Paid out"),
        ("Debit", "delivered", "64.00", "Debit"),
        ("Debit", "Refund", "64.00", "Credit"),
        ("Day shift", "Ada", "8", "Day shift"),
        ("Day shift", "Ben", "8", "Night shift"),
    ],
)
def test_a_cell_stands_below_its_heading(pdf_of, writer, header, row, cell, heading):
    assert heading_above(extract_pdf(pdf_of("numbers", writer)).text, header, row, cell) == heading


@BOTH
def test_code_and_lists_keep_their_indentation(pdf_of, writer):
    text = extract_pdf(pdf_of("numbers", writer)).text
    assert re.search(r"<pre[^>]*>(.*)</pre>", (FOLDER / "numbers.html").read_text(), re.DOTALL)[1] in text
    fruit, apples, bread = (re.search(f".*{word}", text)[0].index(word) for word in ("Fruit", "Apples", "Bread"))
    assert fruit == bread < apples


@BOTH
def test_two_columns_of_prose_keep_their_order(pdf_of, writer):
    text = extract_pdf(pdf_of("columns", writer)).text
    assert text.split()[2:] == " ".join(["The ferry", *paragraphs("columns")]).split()


@BOTH
def test_shaped_scripts_and_mixed_directions_are_in_reading_order(pdf_of, writer):
    document = extract_pdf(pdf_of("rtl", writer))
    assert (squeezed(document.text)[1:], document.warnings) == (paragraphs("rtl"), ())


def test_a_form_has_each_value_on_its_label_s_line(pdf_of):
    document = extract_pdf(pdf_of("form", "libreoffice"))
    assert squeezed(document.text) == [
        "[Page 1]",
        "Hours 12 Rate 40",
        "Wages 41200",
        "Interest",
        "Dividends 310",
        "[ ] Smoker [x] Diabetic",
        "[ ] Cash [x] Card",
        "Colour Green",
        "Size Medium",
        "Remarks First line / Second line",
    ]
    assert document.warnings == ()


def test_a_printed_form_keeps_its_values_and_says_that_its_ticks_were_not_read(pdf_of):
    document = extract_pdf(pdf_of("form", "chromium"))
    assert squeezed(document.text)[1:5] == ["Hours 12 Rate 40", "Wages 41200", "Interest", "Dividends 310"]
    assert Omission.TICKS.note in document.text
    assert "Not read on page 1: printed tick boxes or symbols." in document.warnings


def test_a_font_without_a_map_to_unicode_is_not_taken_for_text(pdf_of):
    with pytest.raises(InvalidDocument, match="fonts do not say which characters"):
        extract_pdf(pdf_of("columns", "chromium").replace(b"/ToUnicode", b"/NoUnicode"))
    partly = extract_pdf(pdf_of("numbers", "chromium").replace(b"/ToUnicode", b"/NoUnicode", 1))
    assert Omission.FONT.note in partly.text
    assert partly.warnings == ("Not read on page 1: some characters in an undecodable font.",)
