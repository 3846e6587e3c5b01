"""The terminal's Markdown loses no character that carries meaning."""

import io
import random

import pytest
from rich.console import Console

from dsd_client.cli.terminal.screen import TerminalScreen
from dsd_client.processing.results import Chunk
from tests.client.cli.terminal.literal_cases import FORMATTED, REAL_ANSWERS, VERBATIM, first_loss


def shown(answer, width=80):
    console = Console(file=io.StringIO(), force_terminal=False, width=width)
    with TerminalScreen(console).answering() as show:
        show(Chunk((), ()), [answer])
    return " ".join(console.file.getvalue().replace("▌", "").split())


@pytest.mark.parametrize("text", [*VERBATIM, r"\(a *b* c\)", r"$x^*_1 \$ y^*$", "So\n\\[\na\n- b\n* c\n\\]\nholds"])
def test_maths_code_and_references_are_shown_as_written(text):
    assert shown(text) == " ".join(text.split())


@pytest.mark.parametrize("text", FORMATTED)
def test_markup_is_rendered_and_a_list_keeps_its_numbers(text):
    assert shown(text) == FORMATTED[text]


def test_a_list_keeps_its_bullets_unless_each_item_begins_with_a_digit():
    assert shown("- 2 eggs\n- salt\n  - 1 pinch\n  1. dry") == "• 2 eggs • salt - 1 pinch 1 dry"


def test_a_link_shows_its_address_once():
    address = "https://example.org/a"
    assert shown(f"[`it`]({address}), ![a cat]({address})") == f"it ({address}), !a cat ({address})"
    assert shown(f"[{address}]({address})") == address


def test_a_narrow_table_folds_long_numbers_and_keeps_norms():
    assert shown(f"| a | b |\n|-|-|\n| {'7' * 50} | {'8' * 50} |", width=30).count("7") == 50
    assert r"$\|x\|$ $P(A|B)$" in shown("| a | b |\n|-|-|\n| $\\|x\\|$ | $P(A\\|B)$ |")


@pytest.mark.sampled("commands")
@pytest.mark.parametrize("answer", REAL_ANSWERS, ids=range(len(REAL_ANSWERS)))
def test_a_real_answer_loses_only_its_markup(answer):
    assert first_loss(answer, shown(answer)) == ""


def test_any_arithmetic_is_shown_as_written():
    chance = random.Random(0)
    operands = ["2", "x", "x_1", "(a+b)", "v[i]", "f(-y)", "3.5", "π", "n!"]
    operators = ["*", "**", " * ", "*-", " + ", "/", "^"]
    for _ in range(60):
        text = "".join(chance.choice(operands) + chance.choice(operators) for _ in range(8)) + "1"
        assert shown(text, width=200) == text


def test_no_mix_of_markup_loses_a_digit():
    chance = random.Random(0)
    pieces = [*"7\n *_\\[)#|=;", "7. ", "$$", "\\[", "\\]", "]: ", "](", "- ", "> ", "&#"]
    for _ in range(100):
        text = "".join(chance.choices(pieces, k=16))
        assert shown(text).count("7") == text.count("7"), text
