"""The text of a page's annotations, positions and graphics, in PDFs that are written operator by operator."""

import random

import pytest

from dsd_client.chat.documents.omissions import Omission, warnings_for
from dsd_client.chat.documents.pdf_page.bidi import reading_order
from dsd_client.chat.documents.pdf_text import extract_pdf
from testbed.pdfs import SCAN, full_pages, pdf, placed, text_page

LABELS = placed(72, 750, "Hours") + placed(72, 726, "Rate")
PROSE = text_page(full_pages(1)[0])
FIELD = "/Subtype /Widget /T (f%d) /FT "
OPTIONS = "/Opt [[(r) (Red)] [(g) (Green)] [(b) (Blue)]]"


def at(x, y, entries, width=100):
    return f"/Rect [{x} {y - 4} {x + width} {y + 12}] {entries.replace('%d', f'{x}-{y}')}".encode()


def table(rows, width=90):
    cells = ((x, y, cell) for y, row in enumerate(rows) for x, cell in enumerate(row) if cell)
    return b"".join(placed(72 + width * x, 500 - 20 * y, cell) for x, y, cell in cells)


def lines(content, *annotations, **options):
    text = extract_pdf(pdf([content], annotations=annotations, **options)).text
    return [" ".join(line.split()) for line in text.splitlines()[1:]]


# -- annotations ---------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("entries", "shown"),
    [
        ("/Tx /V (12)", "Hours 12"),
        ("/Tx /V ()", "Hours"),
        ("/Tx /V <FEFF00E9D83DDE42>", "Hours é🙂"),
        ("/Tx /V (12) /F 2", "Hours"),
        ("/Tx /V (secret) /Ff 8192", "Hours ********"),
        ("/Btn /V /Yes /AS /Yes", "Hours [x]"),
        ("/Btn /V /Off /AS /Off", "Hours [ ]"),
        ("/Btn /Ff 32768 /V /Other /AS /Off", "Hours [ ]"),
        ("/Btn /Ff 65536 /MK << /CA (Print) >>", "Hours"),
        (f"/Ch /Ff 131072 /V (g) {OPTIONS}", "Hours Green"),
        (f"/Ch /Ff 2097152 /V [(r) (b)] {OPTIONS}", "Hours Red, Blue"),
        (f"/Ch {OPTIONS}", "Hours"),
    ],
)
def test_a_field_shows_its_value_on_its_label_s_line(entries, shown):
    assert lines(LABELS, at(200, 750, FIELD + entries), at(200, 726, FIELD + "/Tx /V (40)")) == [shown, "Rate 40"]


def test_a_field_goes_below_a_label_above_it_and_is_named_if_it_has_none():
    labels = placed(72, 750, "First name") + placed(250, 750, "Surname") + placed(72, 400, "End")
    fields = at(250, 730, FIELD + "/Tx /V (Lind)"), at(72, 600, FIELD + "/Tx /TU (Town) /V (Moor)")
    _, header, values, *rest = extract_pdf(pdf([labels], annotations=fields)).text.splitlines()
    assert (values.index("Lind"), rest) == (header.index("Surname"), ["Town: Moor", "End"])


def test_values_that_are_drawn_after_their_labels_join_them():
    values = placed(200, 751, "12") + placed(200, 727, "40")
    assert lines(LABELS + placed(72, 700, "End") + values) == ["Hours 12", "Rate 40", "End"]


@pytest.mark.parametrize(
    ("annotation", "shown"),
    [
        (at(120, 750, "/Subtype /FreeText /Contents (940 EUR)"), ["Hours 940 EUR", "Rate"]),
        (at(300, 750, "/Subtype /Text /T (Ada) /Contents (Too few)", 16), ["Hours", "[Comment by Ada: Too few]", "Rate"]),
        (at(70, 726, "/Subtype /Highlight /Contents (Gross?)"), ["Hours", "Rate", '[Comment on "Rate": Gross?]']),
        (at(70, 726, "/Subtype /Text /RC (<p>A &amp; B</p>)"), ["Hours", "Rate", "[Comment: A & B]"]),
        (at(70, 750, "/Subtype /Underline"), ["Hours", '[Marked: "Hours"]', "Rate"]),
        (at(70, 750, "/Subtype /StrikeOut"), ["~~Hours~~", "Rate"]),
        (at(70, 750, "/Subtype /Link /Contents (A link)"), ["Hours", "Rate"]),
        (at(200, 750, "/Subtype /Ink /InkList [[200 750 210 760]]"), ["Hours", "Rate", Omission.PICTURE.note]),
        (at(200, 750, "/Subtype /FileAttachment"), ["Hours", "Rate", Omission.FILES.note]),
    ],
)
def test_a_comment_follows_the_text_that_it_concerns(annotation, shown):
    assert lines(LABELS, annotation) == shown


@pytest.mark.parametrize("size", [(595, 842), (842, 595)])
def test_a_form_keeps_the_corners_of_a_page_that_inherits_its_size(size):
    corners = placed(40, size[1] - 20, "top") + placed(size[0] - 60, 100, "right")
    assert {"top", "right"} <= set(lines(corners, field=b"Mia", inherited_size=size))


def test_a_filled_in_scan_is_read():
    assert lines(SCAN, at(200, 750, FIELD + "/Tx /TU (Name) /V (Mia)")) == ["Name: Mia", Omission.SCAN.note]


# -- positions -----------------------------------------------------------------------------------------------------------------


def test_text_that_is_raised_in_its_own_size_is_marked_and_text_beyond_the_page_is_left_out():
    raised = b"BT /Font 12 Tf 72 750 Td (10) Tj 4 Ts (6) Tj 0 Ts ( cells) Tj ET "
    assert lines(raised + placed(900, 700, "Off")) == ["10^6 cells"]


@pytest.mark.parametrize("turn", [b"0 1 -1 0 595 0", b"-1 0 0 -1 595 842", b"0 -1 1 0 0 842"])
def test_a_table_on_a_turned_page_keeps_its_columns(turn):
    rows = [("Name", "Out", "In"), ("Moor", "12", ""), ("Reed", "", "12")]
    assert extract_pdf(pdf([turn + b" cm " + table(rows)])).text == extract_pdf(pdf([table(rows)])).text


def test_many_rows_with_an_empty_first_cell_keep_their_columns():
    rows = [("Monday", "Item", "Amount"), *[("", "Rope and other goods for a boat", "12.00")] * 20]
    _, header, *others = extract_pdf(pdf([table(rows, width=200)])).text.splitlines()
    assert {row.index("12.00") for row in others} == {header.index("Amount")}


def test_columns_of_prose_stay_apart_and_are_not_indented():
    left, right = ([f"Line {number} of the {side} column of this page" for number in range(20)] for side in ("left", "right"))
    right[7] = "Its end."
    columns = (50, left), (320, right)
    content = b"".join(placed(x, 750 - 14 * y, line) for x, column in columns for y, line in enumerate(column))
    assert extract_pdf(pdf([content])).text.splitlines()[1:] == left + right


def test_a_second_column_of_one_line_follows_the_first():
    prose = ["The board met on Tuesday to discuss the well-", "known problem of silting, which has troubled"]
    last = "fishermen since the breakwater was extended."
    content = placed(50, 750, prose[0]) + placed(50, 736, prose[1]) + placed(320, 750, last)
    assert lines(content) == [*prose, last]


def test_values_join_their_labels_below_two_addresses():
    address = [f"Line {number} of a long postal address" for number in range(4)]
    addresses = b"".join(placed(x, 800 - 14 * y, line) for x in (72, 320) for y, line in enumerate(address))
    labels = placed(72, 600, "Wages") + placed(72, 576, "Interest") + placed(72, 552, "Dividends")
    values = placed(200, 600, "41200") + placed(200, 552, "310")
    assert lines(addresses + labels + values) == [*address, *address, "Wages 41200", "Interest", "Dividends 310"]


def test_justified_prose_is_not_taken_for_a_table():
    prose = ["one two six ten", "xis net eno owt", "ten one two six", "eno xis owt net"]  # The same letters are equally wide.
    stretched = (b"[(%b)] TJ T* " % line.encode().replace(b" ", b") -950 (") for line in prose)
    content = placed(72, 780, "A heading with spaces in it") + b"BT /Font 12 Tf 14 TL 72 750 Td %bET " % b"".join(stretched)
    assert extract_pdf(pdf([content])).text.splitlines()[2:] == prose


def test_no_word_is_lost_or_repeated_wherever_it_stands():
    for seed in range(50):
        chance, words = random.Random(seed), [f"w{number}x" for number in range(40)]
        places = [(chance.randrange(500), chance.randrange(600, 800), word, chance.choice([6, 12, 20])) for word in words[:30]]
        fields = [at(chance.randrange(500), chance.randrange(600, 800), FIELD + f"/Tx /V ({word})") for word in words[30:]]
        text = " ".join(lines(b"".join(placed(*place) for place in places), *fields))
        assert [text.count(word) for word in words] == [1] * len(words), seed


@pytest.mark.parametrize(
    ("displayed", "read"),
    [
        ("גב ab cd בא", "אב ab cd בג"),
        (".1,250.50 בא", "אב 1,250.50."),
        ("דג ab 12 בא", "אב ab 12 גד"),
        ("ab דג 12 בא cd ef", "ab אב 12 גד cd ef"),
        ("(דג) בא", "אב (גד)"),
        (")דג( בא", "אב (גד)"),
        ("50% בא", "אב 50%"),
        ("%50 با", "اب 50%"),
    ],
)
def test_displayed_text_is_put_in_reading_order(displayed, read):
    assert "".join(text for _, text in reading_order(displayed, False)) == read


# -- what is not read ----------------------------------------------------------------------------------------------------------


def picture(width, height, x=300, y=10):
    return b"q %d 0 0 %d %d %d cm /Picture Do Q " % (width, height, x, y)


@pytest.mark.parametrize(
    ("content", "omissions"),
    [
        (SCAN + text_page("Signed copy, envelope 7F3A2C10-55BE-4D21-9A0C-3E61B7D4F982"), [Omission.SCAN]),
        (SCAN + b"3 Tr " + text_page("The deposit is 2,400 EUR."), []),
        (text_page("The deposit is 2,400 EUR.") + SCAN, []),
        (SCAN + PROSE, [Omission.PICTURE]),
        (LABELS + picture(250, 200), [Omission.PICTURE]),
        (LABELS + picture(60, 40), []),
        (placed(72, 750, "So") + picture(40, 14, 90, 747) + placed(135, 750, "holds."), [Omission.PICTURE]),
        (LABELS + b"0 0 m " + b"".join(b"%d %d l " % (x, x % 7 * 20) for x in range(300)) + b"S", [Omission.PICTURE]),
        (LABELS + b"55 749 10 10 re S", [Omission.TICKS]),
        (LABELS + b"60 700 300 80 re 60 742 m 360 742 l S", []),
    ],
    ids=["stamp", "OCR", "OCR below", "background", "photo", "logo", "formula", "chart", "tick box", "borders"],
)
def test_the_model_and_the_user_are_told_what_was_not_read(content, omissions):
    document = extract_pdf(pdf([content]))
    assert [each for each in Omission if each.note in document.text] == omissions
    assert document.warnings == tuple(f"Not read on page 1: {each.subject}." for each in omissions)


@pytest.mark.parametrize(
    ("content", "omissions"),
    [
        (LABELS + picture(11, 11, 300, 749) + picture(11, 11, 400, 725), [Omission.TICKS]),
        (LABELS + b"300 755 m 304 750 l 311 760 l S 400 731 m 404 726 l 411 736 l S", [Omission.TICKS]),
        (LABELS + picture(11, 11, 55, 749) + picture(11, 11, 55, 725), []),
        (LABELS + picture(11, 11, 500, 749), []),
    ],
    ids=["pictures", "strokes", "bullets", "logo"],
)
def test_icons_in_a_table_s_cells_are_reported(content, omissions):
    assert extract_pdf(pdf([content])).warnings == warnings_for({each: [1] for each in omissions})


def test_a_page_number_under_a_scan_is_not_taken_for_its_text():
    document = extract_pdf(pdf([LABELS, placed(290, 30, "Page 2 of 2") + SCAN]))
    assert (document.text.endswith(Omission.SCAN.note), document.warnings) == (True, warnings_for({Omission.SCAN: [2]}))


def test_embedded_files_and_xfa_forms_are_reported():
    entries = b"/Names << /EmbeddedFiles << /Names [(a) << /F (a.xml) >>] >> >> /NeedsRendering true /AcroForm << /XFA [] >>"
    document = extract_pdf(pdf([LABELS], catalog=entries))
    assert document.text.startswith(f"{Omission.FILES.note}\n\n{Omission.XFA.note}\n\n[Page 1]")
    assert document.warnings == ("Not read: embedded files.", "Not read: the fields of an XFA form.")


def test_a_warning_lists_a_bounded_number_of_pages():
    [warning] = warnings_for({Omission.PICTURE: [1, 2, 3, *range(5, 99, 2)]})
    assert warning == "Not read on pages 1-3, 5, 7, 9, 11, 13, 15, 17 and 40 more: pictures or drawings."


def test_random_operators_and_extreme_numbers_give_a_bounded_text():
    numbers = [b"0", b"1", b"-1", b"12", b"300", b"0.00001", b"99999999999999999999999999999999999999"]
    operators = [(6, b"Tm"), (6, b"cm"), (2, b"Td"), (1, b"Ts"), (1, b"Tz"), (1, b"Tc"), (4, b"re f"), (0, b"/Picture Do")]
    for seed in range(200):
        chance, content = random.Random(seed), LABELS + b"BT "
        for count, operator in chance.choices(operators, k=8):
            content += b" ".join([*chance.choices(numbers, k=count), operator])
            content += b" /Font %b Tf (a b) Tj " % chance.choice(numbers)
        text = extract_pdf(pdf([content], annotations=[at(200, 750, FIELD + "/Tx /V (12)")])).text
        assert ("Hours" in text, "12" in text, len(text) < 5000) == (True, True, True), seed
