"""Rendering streamed Markdown: which part is final and can be printed while more text arrives."""

import io

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rich.console import Console

from dsd_client.cli.terminal.colors import strip_controls
from dsd_client.cli.terminal.markdown_blocks import BlockSplitter, with_line_breaks
from dsd_client.cli.terminal.screen import PlainScreen, TerminalScreen
from dsd_client.processing.output.output_parser import ReasoningDelta
from dsd_client.processing.results import Chunk, Token
from dsd_core.speculation.events import Origin


@pytest.mark.parametrize(
    ("text", "whole"),
    [
        ("", ""),
        ("one", ""),
        ("one\ntwo\n", ""),
        ("one\n\ntwo", "one\n\n"),
        ("one\n\ntwo\n \nthree", "one\n\ntwo\n \n"),
        ("```\ncode\n\nmore\n", ""),
        ("```\ncode\n\nmore\n```\n\nafter", "```\ncode\n\nmore\n```\n\n"),
        ("````\n```\n\n````\n", ""),
        ("~~~\n```\n\n~~~\n\n", "~~~\n```\n\n~~~\n\n"),
        ("```\n``` no end\n\n", ""),
    ],
)
def test_text_is_settled_up_to_the_last_blank_line_outside_a_code_fence(text: str, whole: str) -> None:
    assert BlockSplitter().push(text) == (whole, text[len(whole) :])


@given(st.lists(st.lists(st.sampled_from(["\n", "\n\n", "`", "```", "~~~", "a", " ", "# ", "- "])).map("".join)))
def test_the_blocks_do_not_depend_on_the_chunks(chunks: list[str]) -> None:
    splitter = BlockSplitter()
    blocks = "".join(splitter.push(chunk)[0] for chunk in chunks)
    assert (blocks, splitter.open_block) == BlockSplitter().push("".join(chunks))


def test_hard_line_breaks_are_added_only_outside_code_blocks() -> None:
    assert with_line_breaks("a\nb\n```\nc\nd\n```\ne") == "a  \nb  \n```\nc\nd\n```\ne  "


TEXT = "# Shells\n\nMia has **12**.\nShe finds 7.\n\n```\nx = 1\n\ny = 2\n```\n\n" + "and so on\n" * 40 + "the end"


@pytest.mark.parametrize("step", [1, 7, 1000])
def test_a_streamed_answer_is_shown_whole_and_once(step: int) -> None:
    """This holds for any chunk size, and for text that is taller than the terminal."""
    console = Console(file=io.StringIO(), force_terminal=False, width=60, height=10)
    with TerminalScreen(console).answering() as show:
        for at in range(0, len(TEXT), step):
            show(Chunk((Token(1, TEXT[at : at + step], Origin.ACCEPTED),), ("a:1",)), [TEXT[at : at + step]])
    shown = console.file.getvalue()  # type: ignore[attr-defined]
    for line in ("Shells", "Mia has 12.", "She finds 7.", "x = 1", "y = 2", "the end"):
        assert shown.count(line) == 1
    assert shown.count("and so on") == 40


def test_html_tags_are_printed_as_text() -> None:
    text = "<think>\nIt is a\n</think>\n\nvector<int> and\n\n<div>\nso on\n</div>\n"
    console = Console(file=io.StringIO(), force_terminal=False, width=60, height=10)
    with TerminalScreen(console).answering() as show:
        show(Chunk((Token(1, text, Origin.ACCEPTED),), ("a:1",)), [text])
    assert [line.rstrip() for line in console.file.getvalue().splitlines() if line.strip()] == [  # type: ignore[attr-defined]
        line for line in text.splitlines() if line
    ]


def test_terminal_control_characters_are_stripped() -> None:
    assert strip_controls("a\x1b[2Jb\x9b2Jc\td\ne\x7f") == "a[2Jb2Jc\td\ne"


def test_reasoning_is_printed_first_and_goes_to_stderr_on_a_plain_screen(capsys: pytest.CaptureFixture[str]) -> None:
    console = Console(file=io.StringIO(), force_terminal=False, width=60, height=10)
    for screen in (TerminalScreen(console), PlainScreen()):
        with screen.answering() as show:
            for parts in ([ReasoningDelta("It is ")], [ReasoningDelta("7."), "Sev"], ["en."]):
                show(Chunk((), ("a:1",)), parts)
    assert console.file.getvalue().split() == ["It", "is", "7.", "Seven."]  # type: ignore[attr-defined]
    assert capsys.readouterr() == ("Seven.\n", "It is 7.\n\n")
