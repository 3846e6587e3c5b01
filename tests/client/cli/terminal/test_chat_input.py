"""How the chat command reads a script's lines, and tells commands from text."""

import io
import os

import pytest

from dsd_client.cli.commands.chat.slash_commands import NAMES, split_command
from dsd_client.cli.commands.prompt_text import piped_lines
from dsd_client.cli.terminal.keyboard import LINES_NOTICE, ScriptKeyboard

LINES = ["Grüße aus Köln", "", "上 \u2028 🙂"]
"""In UTF-16, 上 has the byte of a line feed."""


def lines_of(content, monkeypatch):
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(content), "utf-8"))
    return list(piped_lines())


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"], ids=repr)
@pytest.mark.parametrize("lines", [LINES, ["", *LINES], ["a", "b"]], ids=["text", "empty first line", "short lines"])
def test_stdin_gives_the_same_lines_in_every_encoding(encoding, newline, lines, monkeypatch):
    for end in ("", newline):
        assert lines_of((newline.join(lines) + end).encode(encoding), monkeypatch) == lines


def test_a_line_in_utf_8_is_yielded_before_the_next_has_arrived(monkeypatch):
    reading, writing = os.pipe()
    with open(reading, encoding="utf-8") as stdin, open(writing, "wb", buffering=0) as pipe:
        monkeypatch.setattr("sys.stdin", stdin)
        lines = piped_lines()
        for written, line in (b"\xef\xbb\xbfa\r\nK\xc3", "a"), (b"\xb6ln\n", "Köln"):
            pipe.write(written)
            assert next(lines) == line


def test_a_single_line_in_utf_16_is_not_split_within_a_character(monkeypatch):
    assert lines_of("上海的天气".encode("utf-16"), monkeypatch) == ["上海的天气"]


def test_an_undecodable_byte_spoils_only_its_line(monkeypatch):
    assert lines_of(b"one\ncaf\xe9\n" + "drüben".encode(), monkeypatch) == ["one", "caf\udce9", "drüben"]


def test_a_script_names_the_line_that_fails_and_keeps_the_first_exit_code():
    notes = []
    keyboard = ScriptKeyboard(["one", "", '"""two', 'lines"""', "three"], notes.append)
    keyboard.report_failure("before any line", 5)
    assert (keyboard.read(), keyboard.exit_code) == ("one", 0)
    for reason, code in (("too long", 10), ("no peers", 3)):
        keyboard.read()
        keyboard.report_failure(reason, code)
    assert (keyboard.read(), keyboard.exit_code) == (None, 10)
    assert notes == ["before any line", LINES_NOTICE, "line 3: too long", "line 5: no peers"]


@pytest.mark.parametrize(
    "text",
    [
        "// sums\nint x = 1;\nWhat is x?",
        "// one line",
        "/* a comment */",
        "/usr/bin/python3: No module named pip",
        "/etc/hosts",
        "/tmp is full, why?",
        "/etc is read-only, why?",
        "/system/bin/sh: not found",
        "/^a+$/ matches what?",
        "/ 2",
        "/no_think",
        "/think What is 2 + 2?",
        "/clear\n/exit\nWhat do these two do?",
        "/model a\n/model b",
        "exit codes of curl",
        "exit\nis this a builtin?",
        '"""/exit"""',
        "",
    ],
)
def test_text_is_not_taken_for_a_command(text):
    assert split_command(text) == ("", "")


@pytest.mark.parametrize(
    ("line", "command"),
    [
        *((name, (name, "")) for name in (*NAMES, "/?", "/bye", "exit", "quit", "/hlep", "/nonsense")),
        ("/save \t my file.md", ("/save", "my file.md")),
        ("/system\nBe brief.\nRhyme.", ("/system", "Be brief.\nRhyme.")),
        ("/sytem be brief", ("/sytem", "be brief")),
        ("/think low", ("/think", "low")),
        ("/MODEL qwen", ("/MODEL", "qwen")),
        ("/set parameter seed 1", ("/set", "parameter seed 1")),
    ],
)
def test_commands_and_mistyped_commands_are_not_sent(line, command):
    assert split_command(line) == command
