"""Messages of several lines, and an answer's redraw in a terminal that is narrowed meanwhile."""

import io
import logging
import re
import time

import pytest
from prompt_toolkit.application import create_app_session
from prompt_toolkit.input import create_pipe_input
from prompt_toolkit.output import DummyOutput
from rich.console import Console
from rich.text import Text

from dsd_client.cli.terminal import markdown_blocks, preview, spinner
from dsd_client.cli.terminal.keyboard import EditorKeyboard, LineKeyboard, ScriptKeyboard, unquoted
from dsd_client.cli.terminal.screen import PlainScreen, TerminalScreen
from dsd_client.processing.output.output_parts import ReasoningDelta
from dsd_client.processing.results import Chunk
from dsd_engine.model.loading_bar import loading_bar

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
            if at == len(rows):
                rows.append("")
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


def terminal_console(file=None):
    return Console(file=file or io.StringIO(), force_terminal=True, width=60, height=12, legacy_windows=False, _environ={})


def visible(console):
    return [row.strip() for row in rows_after(console.file.getvalue(), "", None) if row.strip()]


LONG_BLOCKS = {
    "code": ("```python\n", "x{0} = {0}\n", "x299 = 299"),
    "list": ("", "{0}. **item**\n", "299 item"),
    "nested list": ("- top\n", "    - item {0}\n", "• item 299"),
    "table": ("| a | b |\n|---|---|\n", "| row | {0} |\n", "| row | 299 |"),
    "one line": ("", "some more words {0} ", "299"),
    "reasoning": ("", "thought {0}\n\n", "thought 299"),
}


@pytest.mark.parametrize("kind", LONG_BLOCKS)
def test_a_further_chunk_of_a_long_block_renders_only_its_own_line(kind, monkeypatch):
    start, line, last_row = LONG_BLOCKS[kind]
    part = ReasoningDelta if kind == "reasoning" else str
    console, rendered, parsed = terminal_console(), [], []
    screen = TerminalScreen(console)
    monkeypatch.setattr("dsd_client.cli.terminal.screen.REFRESHES_PER_SECOND", 0.001)
    with screen.answering() as show:
        show(Chunk((), ()), [part(start + "".join(map(line.format, range(299))))])
        screen._answer._live.refresh()
        render, parse = preview.PreviewLine._renderable, markdown_blocks.with_line_breaks
        monkeypatch.setattr(preview.PreviewLine, "_renderable", lambda line: rendered.append(line.text) or render(line))
        monkeypatch.setattr(markdown_blocks, "with_line_breaks", lambda text: parsed.append(text) or parse(text))
        show(Chunk((), ()), [part(line.format(299))])
        screen._answer._live.refresh()
        *rows, status = visible(console)
        most = preview.MAX_LINE_CHARACTERS if kind == "one line" else len(line.format(299))
        assert 0 < len("".join(rendered)) <= most
        assert len("".join(parsed)) <= most
        assert (rows[-1].endswith(last_row), status) == (True, "0 tokens · 0 peers")
        assert len(rows) < console.height
        monkeypatch.setattr("dsd_client.cli.terminal.screen.AnswerMarkdown", lambda text: "")  # It would take most of the time.


@pytest.mark.parametrize("options", [{}, {"no_color": True}, {"color_system": "truecolor"}, {"color_system": None}])
def test_a_row_that_is_kept_as_codes_is_written_as_rich_would_write_it(options):
    def written(is_interactive):
        given = {"force_terminal": True, "force_interactive": is_interactive, "legacy_windows": False, "_environ": {}}
        console = Console(file=io.StringIO(), width=20, height=12, **given, **options)
        lines = [
            preview.PreviewLine("**Tide** at `dawn`, 潮 " * 3, False, None),
            preview.PreviewLine("x = 'a'  # b", False, "python"),
        ]
        console.print(preview.LastRows(lines, Text("status")))
        return console.file.getvalue(), max(map(len, lines[1].rows(console, console.options)))

    (kept, segments), (plain, _) = written(True), written(False)
    assert (kept, segments) == (plain, 1)


def test_a_finished_table_replaces_its_preview_with_aligned_columns():
    console = terminal_console()
    screen = TerminalScreen(console)
    with screen.answering() as show:
        for chunk in ("| a | b |\n|---|---|\n| long one | 1 |\n", "| x | 2 |\n\nAfter"):
            show(Chunk((), ()), [chunk])
            screen._answer._live.refresh()
    header, _, first, second, after = visible(console)
    assert (header.index("b"), second.index("2"), after) == (first.index("1"), first.index("1"), "After")


@pytest.mark.parametrize("kind", ["Markdown", "colours", "plain"])
def test_a_warning_during_an_answer_gets_a_line_of_its_own(kind, monkeypatch):
    terminal = io.StringIO()
    terminal.isatty = lambda: True
    for stream in ("sys.stdout", "sys.stderr"):
        monkeypatch.setattr(stream, terminal)
    monkeypatch.setattr(logging.getLogger(), "handlers", [handler := logging.StreamHandler(terminal)])
    console = terminal_console(terminal)
    screen = PlainScreen() if kind == "plain" else TerminalScreen(console)
    screen.colors = kind == "colours"
    with screen.answering() as show:
        show(Chunk((), (), rest="An autumn evening"), ["An autumn evening"])
        if kind == "Markdown":
            screen._answer._live.refresh()
        logging.getLogger("dsd_client").warning("a node is [bold]being shut down")
        show(Chunk((), (), rest=" by the sea"), [" by the sea"])
    rows = visible(console)
    rows.remove("a node is [bold]being shut down")
    assert " ".join(rows).startswith("An autumn evening by the sea")
    assert handler.stream is terminal
