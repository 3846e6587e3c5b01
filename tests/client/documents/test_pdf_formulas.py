"""Fractions and matrices keep their structure or are marked, and other rules and brackets do not become formulas."""

import random
from itertools import pairwise
from pathlib import Path

import pytest

from dsd_client.chat.documents.omissions import Omission
from dsd_client.chat.documents.pdf_page.characters import UNKNOWN
from dsd_client.chat.documents.pdf_page.formulas.matrices import fold_matrix
from dsd_client.chat.documents.pdf_page.formulas.parts import UNCLEAR, Parts
from dsd_client.chat.documents.pdf_page.lines import Box, Line, Span
from dsd_client.chat.documents.pdf_text import extract_pdf
from testbed.pdfs import pdf, placed

FOLDER = Path(__file__).parent / "typeset"
DIGIT_POINTS = 6
"""The width of a digit of `placed`."""
ROOT_SIGN = b"106 494 m 107 493 l 108 500 l 110 500 l 112 500 l 116 500 l S "
FORMULAS = [
    r"Add \frac{1}{2} cup of milk and 2\frac{3}{4} cups of flour",
    r"= \frac{1}{1 + \frac{2}{3}} + \frac{12}{35}",
    r"= \begin{pmatrix}1 & 2 \\ 3 & 4\end{pmatrix}",
    r"= \begin{bmatrix}1 & 0 & 5 \\ 3 & 4 & −6 \\ 7 & 8 & 9\end{bmatrix} \begin{pmatrix}1 \\ 2 \\ 3\end{pmatrix}",
    r"\begin{vmatrix}1 & 2 \\ 3 & 4\end{vmatrix} = −2",
]


def squeezed(text):
    return "\n".join(" ".join(line.split()) for line in text.splitlines())


def typeset(name):
    return squeezed(extract_pdf((FOLDER / name).read_bytes()).text)


def rule(left, y, width):
    return b"%g %g %g 0.5 re f " % (left, y, width)


@pytest.mark.parametrize("name", ["formulas.pdflatex.pdf", "formulas.typst.pdf", "formulas.chromium.pdf"])
def test_fractions_and_matrices_of_each_typesetter_become_latex(name):
    text = typeset(name)
    assert [formula for formula in FORMULAS if formula not in text] == []
    assert UNCLEAR not in text


@pytest.mark.parametrize(
    "formula",
    [
        r"x = \frac{−b ± \sqrt{b^2 − 4ac}}{2a}",
        "Alone\n" + r"\frac{3}{4}",
        r"e^{\frac{x}{2}}",
        r"\frac{(a + b)(c + d)}{\sqrt{\frac{1}{2}}}",
        r"\begin{pmatrix}\frac{1}{2} & \frac{1}{3} \\ x^2 + 1 & \end{pmatrix}",
        r"a binomial \begin{pmatrix}5 \\ 2\end{pmatrix} within a line",
    ],
)
def test_nested_raised_and_lone_formulas_keep_their_structure(formula):
    assert formula in typeset("formulas.pdflatex.pdf")


def test_underlines_tables_and_sums_do_not_become_formulas():
    text = typeset("formulas.pdflatex.pdf").partition("[Page 2]")[2]
    assert "Rope 3 4\nTotal 5 6\nRope 30\nTar 40\nTotal 70\n1\n2\n123\n+45\n168" in text
    assert ("\\" in text, UNCLEAR in text) == (False, False)


@pytest.mark.parametrize(
    ("content", "bar_points"),
    [
        (placed(112, 508, "1") + placed(124, 492, "2"), 26),
        (placed(108, 508, "1") + placed(108, 492, "2") + ROOT_SIGN, 12),
    ],
    ids=["off centre", "drawn sign"],
)
def test_a_fraction_that_is_understood_in_part_is_marked_and_warned_of(content, bar_points):
    document = extract_pdf(pdf([placed(85, 500, "x =") + content + rule(105, 503, bar_points)]))
    assert rf"x = \frac{{1}}{{2}} {UNCLEAR}" in squeezed(document.text)
    assert document.text.endswith(Omission.FORMULA.note)
    assert document.warnings == ("Not read on page 1: parts of some formulas.",)


def line(*points):
    return b"%g %g m " % points[0] + b"".join(b"%g %g l " % point for point in points[1:]) + b"S "


CELLS = placed(112, 508, "1") + placed(132, 508, "2") + placed(112, 492, "3") + placed(132, 492, "4")
CORNERS = [[(x + serif, 520), (x, 520), (x, 488), (x + serif, 488)] for x, serif in ((105, 4), (145, -4))]
BENDS = b"".join(line(*corners) for corners in CORNERS)
SERIFED = b"".join(line(*ends) for corners in CORNERS for ends in pairwise(corners))
BARS = b"".join(line((x, y), (x, y + 16)) for x in (105, 145) for y in (488, 504))


@pytest.mark.parametrize(
    ("content", "name"),
    [
        (BENDS, "pmatrix"),
        (SERIFED, "pmatrix"),
        (SERIFED + line((125, 488), (125, 520)), "pmatrix"),
        (b"109 520 m 103 510 103 498 109 488 c S 141 520 m 147 510 147 498 141 488 c S ", "pmatrix"),
        (BARS + placed(80, 500, "A ="), "vmatrix"),
    ],
    ids=["bent lines", "single lines", "augmented", "curves", "bars"],
)
def test_a_matrix_within_drawn_lines_becomes_latex(content, name):
    assert rf"\begin{{{name}}}1 & 2 \\ 3 & 4\end{{{name}}}" in extract_pdf(pdf([CELLS + content])).text


@pytest.mark.parametrize(
    "content",
    [
        BARS,
        BARS + rule(105, 488, 40) + rule(105, 520, 40) + placed(80, 500, "A ="),
        b"".join(b"%d 488 m %d 488 l %d 520 l %d 520 l f " % (x, x + 4, x + 4, x) for x in (102, 143)),
    ],
    ids=["rules of columns", "frame", "coloured margins"],
)
def test_a_table_within_drawn_lines_stays_a_table(content):
    assert "1 2\n3 4" in squeezed(extract_pdf(pdf([CELLS + content])).text)


def test_a_tall_sign_of_the_next_line_stays_out_of_a_matrix():
    cells = [Span(text, x, x + 6, y, 12) for text, x, y in (("1", 112, 508), ("2", 112, 492), (UNKNOWN, 125, 488))]
    parts = Parts([Line.of([cell]) for cell in cells])
    assert fold_matrix(parts, Box(105, 488, 109, 520), Box(141, 488, 145, 520))
    assert [formula.span.text for formula in parts.formulas()] == [r"\begin{pmatrix}1 \\ 2\end{pmatrix}"]


@pytest.mark.parametrize("seed", range(10))
def test_random_fractions_in_any_drawing_order_keep_their_digits_in_place(seed):
    chance, pieces, written, x = random.Random(seed), [], [], 72
    for _ in range(chance.randint(1, 5)):
        upper, lower = (str(chance.randrange(10 ** chance.randint(1, 5))) for _ in range(2))
        width = DIGIT_POINTS * max(len(upper), len(lower)) + 2
        rows = [placed(x + (width - DIGIT_POINTS * len(text)) / 2, y, text) for text, y in ((upper, 508), (lower, 492))]
        pieces += [*rows, rule(x, 503, width), placed(x + width + 3, 500, "+")]
        written.append(rf"\frac{{{upper}}}{{{lower}}} +")
        x += width + 13
    chance.shuffle(pieces)
    assert squeezed(extract_pdf(pdf([b"".join(pieces)])).text) == "[Page 1]\n" + " ".join(written)


@pytest.mark.faults("core")
def test_no_digit_is_lost_among_random_rules_and_brackets():
    for seed in range(60):
        chance, content = random.Random(seed), b""
        for digit in "0123456789":
            x, y = 72 + 7 * chance.randrange(6), 500 + 7 * chance.randrange(5)
            content += placed(x, y, digit, chance.choice([8, 12])) + rule(x - 1, y + chance.choice([-4, 11]), 8)
            content += placed(72 + 7 * chance.randrange(-1, 7), 505, chance.choice("()[]|"), chance.choice([12, 30]))
        text = extract_pdf(pdf([content])).text.removeprefix("[Page 1]")
        assert sorted(filter(str.isdigit, text)) == list("0123456789"), seed
