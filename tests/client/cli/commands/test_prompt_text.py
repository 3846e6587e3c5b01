"""The prompt of `generate`, from its argument and from standard input."""

import os
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import click
import pytest

from dsd_client.__main__ import cli
from dsd_client.cli.commands import prompt_text as module
from dsd_client.cli.commands.prompt_text import prompt_text
from dsd_core.errors import UsageError

Pipe = Callable[[bytes], None]


@pytest.fixture
def pipe(monkeypatch: pytest.MonkeyPatch) -> Iterator[Pipe]:
    """Has stdin bring something, and end."""
    opened = ExitStack()

    def bring(content: bytes) -> None:
        reading, writing = os.pipe()
        os.write(writing, content)
        os.close(writing)
        monkeypatch.setattr(sys, "stdin", opened.enter_context(open(reading, encoding="utf-8", errors="surrogateescape")))  # noqa: SIM115

    with opened:
        yield bring


@pytest.mark.parametrize(
    ("piped", "argument", "asked"),
    [
        (b"Tom has 9 apples.\n", "Summarise:", "Tom has 9 apples.\nSummarise:"),
        (b"Tom has 9 apples.\n", None, "Tom has 9 apples."),
        (b"Tom has 9 apples.\n", "-", "Tom has 9 apples."),
        (b"", "Summarise:", "Summarise:"),
        (b"one\r\ntwo\r\n", None, "one\ntwo"),
        (b"", "one\r\ntwo", "one\ntwo"),
        ("\ufeffMía".encode(), None, "Mía"),
        ("Mía\r\n".encode("utf-16"), None, "Mía"),
        ("Tide".encode("utf-32"), None, "Tide"),
        ("Привет, мир".encode("utf-16"), None, "Привет, мир"),
    ],
)
def test_piped_text_precedes_the_argument(pipe: Pipe, piped: bytes, argument: str | None, asked: str) -> None:
    pipe(piped)
    assert prompt_text(argument) == asked


@pytest.mark.parametrize("piped", [b"\0aA", b"caf\xe9", "Mía".encode("utf-16-le"), b"Log\r\n" + "End\r\n".encode("utf-16-le")])
def test_binary_input_and_code_pages_are_refused(pipe: Pipe, piped: bytes) -> None:
    pipe(piped)
    with pytest.raises(UsageError, match=r"stdin cannot be read: .*; save it as UTF-8"):
        prompt_text(None)


def test_stdin_is_ignored_when_a_shell_loop_has_read_part_of_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "list").write_text("one\ntwo\n")
    with (tmp_path / "list").open() as lines:
        monkeypatch.setattr(sys, "stdin", lines)
        os.lseek(lines.fileno(), 4, os.SEEK_SET)  # as a shell's `read` does
        assert prompt_text("one") == "one"
        os.lseek(lines.fileno(), 0, os.SEEK_SET)
        assert prompt_text("Summarise:") == "one\ntwo\nSummarise:"


def test_a_silent_socket_on_stdin_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "SOCKET_SECONDS", 0.01)
    ours, theirs = socket.socketpair()
    with ours, theirs, ours.makefile("r") as stdin:
        monkeypatch.setattr(sys, "stdin", stdin)
        assert prompt_text("Summarise:") == "Summarise:"


@pytest.mark.parametrize("text", ["- one\n- two", "-5 and 3", "-5", "--- title", "-- a = b", "-v is an option", "—"])
def test_a_prompt_may_begin_with_a_dash(text: str) -> None:
    def asked(*arguments: str) -> dict[str, Any]:
        return cli.commands["generate"].make_context("generate", list(arguments)).params

    assert asked("--top-k", "3", text)["prompt"] == text
    assert asked(text, "--stop", "- ", "-v")["prompt"] == text


@pytest.mark.parametrize("option", ["--no-such-option", "--max-new-token=3", "-x"])
def test_an_unknown_option_is_not_taken_for_the_prompt(option: str) -> None:
    with pytest.raises(click.NoSuchOption):
        cli.commands["generate"].make_context("generate", [option, "x"])


def test_a_slow_shell_pipe_is_waited_for() -> None:
    code = "from dsd_client.cli.commands.prompt_text import prompt_text; print(prompt_text('Summarise:'))"
    line = f"(sleep 0.2; echo Tom has 9 apples.) | {sys.executable} -c \"{code}\""
    said = subprocess.run(line, shell=True, capture_output=True, text=True, check=True).stdout
    assert said == "Tom has 9 apples.\nSummarise:\n"
