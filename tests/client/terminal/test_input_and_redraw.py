"""Messages of several lines, and an answer's redraw in a terminal that is narrowed meanwhile."""

import io
import re
import time

import pytest
from prompt_toolkit.application import create_app_session
from prompt_toolkit.input import create_pipe_input
from prompt_toolkit.output import DummyOutput
from rich.console import Console

from dsd_client.results import Chunk
from dsd_client.terminal import spinner
from dsd_client.terminal.keyboard import EditorKeyboard, LineKeyboard, ScriptKeyboard, unquoted
from dsd_client.terminal.screen import TerminalScreen
from dsd_core.model.loading_bar import loading_bar

TYPED = ['"""one', "", '/exit """two""" three', '"""', "next"]
MESSAGE = 'one\n\n/exit """two""" three'


def test_the_spinner_leaves_no_lines_above_a_progress_bar(monkeypatch):
    terminal = io.StringIO()
    terminal.isatty = lambda: True
    monkeypatch.setattr("sys.stderr", terminal)
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr(spinner, "FRAME_SECONDS", 0.001)
    spinner.SPINNER.start()
    try:
        with loading_bar("the drafter"):
            time.sleep(0.05)
    finally:
        spinner.SPINNER.stop()
    assert "loading the drafter" in terminal.getvalue()
    assert re.findall(r"starting\r?\n", terminal.getvalue()) == []


@pytest.mark.parametrize("is_script", [True, False], ids=["script", "simple terminal"])
def test_lines_continue_a_message_until_its_quotes_close(monkeypatch, is_script):
    lines = [*TYPED, '"""never closed']
    monkeypatch.setattr("sys.stdin", io.StringIO("\n".join(lines)))
    keyboard = ScriptKeyboard(lines, print) if is_script else LineKeyboard("", print)
    assert [unquoted(keyboard.read()), *(keyboard.read() for _ in range(3))] == [MESSAGE, "next", '"""never closed', None]


def test_the_editor_continues_a_message_until_its_quotes_close():
    with create_pipe_input() as keys, create_app_session(keys, DummyOutput()):
        keys.send_text("\r".join(TYPED) + "\r")
        keyboard = EditorKeyboard([], None, print)
        assert (unquoted(keyboard.read()), keyboard.read()) == (MESSAGE, "next")


def rows_after(before, after, width):
    """Return the rows of a terminal that gets `before`, is narrowed to `width`, and gets `after`. None narrows no row."""
    rows, at = [""], 0
    for part in [*re.findall(pattern := r"\x1b\[[\d;?]*\w|\n|[^\x1b\n\r]+", before), None, *re.findall(pattern, after)]:
        if part is None and width:
            wrapped = [[row[start : start + width] for start in range(0, len(row) or 1, width)] for row in rows]
            rows, at = [row for each in wrapped for row in each], sum(map(len, wrapped[:at]))
        elif part == "\n":
            at += 1
            rows += [""] * (at == len(rows))
        elif part in ("\x1b[J", "\x1b[2K"):
            rows[at : None if part == "\x1b[J" else at + 1] = [""]
        elif part and part.startswith("\x1b"):
            at -= int(part[2:-1]) if part.endswith("A") else 0
        elif part:
            rows[at] += part
    return rows


@pytest.mark.parametrize("width", [40, None], ids=["wraps anew", "cuts its rows"])
def test_narrowing_the_terminal_repeats_no_text_and_erases_none(width):
    console = Console(file=io.StringIO(), force_terminal=True, width=80, height=24, legacy_windows=False, _environ={})
    screen = TerminalScreen(console)
    with screen.answering() as show:
        show(Chunk((), ()), ["Settled.\n\nFirst " + "word " * 40])
        screen._answer._live.refresh()
        before = console.file.getvalue()
        console.width = 40
        show(Chunk((), ()), ["last"])
    text = " ".join(rows_after(before, console.file.getvalue()[len(before) :], width))
    assert text.split() == ["Settled.", "First", *["word"] * 40, "last"]
