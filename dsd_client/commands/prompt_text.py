"""Assembles the prompts of `generate` and `chat` from their argument, stdin, or both."""

import os
import re
import select
import stat
import sys
import time
from collections.abc import Iterator
from itertools import chain
from typing import Any

import click

from dsd_core.cli.standard_streams import STDIN
from dsd_core.errors import UsageError
from dsd_core.written_text import detect_encoding

PIPE_SECONDS, SOCKET_SECONDS = 60.0, 2.0
"""Seconds to wait for stdin, if it is a pipe or a socket, when a prompt argument is also given.

A shell pipeline eventually delivers data or closes. A descriptor left open by a remote shell or another program may do neither.
"""
POLL_SECONDS = 0.02
_OPTION = re.compile(r"--?[A-Za-z][\w-]*(=.*)?", re.DOTALL)


class PromptCommand(click.Command):
    """A command with a free-text argument, which may start with a dash unless it is spelt like an option."""

    def make_parser(self, ctx: click.Context) -> Any:
        parser: Any = super().make_parser(ctx)
        process = parser._process_opts

        def process_options(argument: str, state: Any) -> None:
            if _OPTION.fullmatch(argument):
                process(argument, state)
            else:
                state.largs.append(argument)

        parser._process_opts = process_options
        return parser


def prompt_text(argument: str | None) -> str:
    """Return the piped text followed by the argument, with CRLF converted to LF, or "" if there is neither."""
    if argument in (None, "-"):
        parts = ["" if sys.stdin.isatty() else _piped_text()]
    else:
        parts = [_piped_text() if _has_piped_input() else "", argument or ""]
    return "\n".join(part for part in parts if part).replace("\r\n", "\n")


def is_typed() -> bool:
    """Return whether a person types stdin. Git Bash's terminal is a pipe."""
    if sys.platform == "win32" and not sys.stdin.isatty():
        from dsd_core.windows import kernel

        return kernel.is_msys_terminal(STDIN)
    return sys.stdin.isatty()


def piped_lines() -> Iterator[str]:
    """Yield the lines of stdin, decoded as by `prompt_text`. Except in UTF-16, each is yielded as soon as it has arrived."""
    stream = sys.stdin.buffer
    first = stream.read(2)
    encoding = detect_encoding(first)
    if encoding != "utf-8-sig":
        first += stream.read()  # In UTF-16 the byte of a line feed is also part of other characters.
    elif not first.endswith(b"\n"):
        first += stream.readline()
    for content in chain([first], stream):
        yield from re.split(r"\r\n?|\n", _decoded(content, encoding))


def _piped_text() -> str:
    content = sys.stdin.buffer.read()
    return _decoded(content, detect_encoding(content))


def _decoded(content: bytes, encoding: str) -> str:
    """Decode stdin's bytes and strip the final line break, which the shell adds. Raises UsageError if they are no text."""
    try:
        text = content.decode(_byte_encoding(content) if encoding == "utf-8-sig" else encoding, "surrogateescape")
    except UnicodeDecodeError:
        raise UsageError("stdin is not valid text", "send UTF-8") from None
    return text.removeprefix("\ufeff").removesuffix("\n").removesuffix("\r")


def _byte_encoding(content: bytes) -> str:
    """Return the encoding of piped text that is not UTF-16. cmd's own commands, such as echo, write the OEM code page."""
    if sys.platform == "win32":
        try:
            content.decode(sys.stdin.encoding)
        except UnicodeDecodeError:
            return "oem"
    return sys.stdin.encoding


def _has_piped_input() -> bool:
    """Return whether stdin is a readable pipe or socket, or a file positioned at its start.

    A partly read file belongs to another reader, such as a shell loop that iterates over its lines.
    """
    try:
        descriptor = sys.stdin.fileno()
        mode = os.fstat(descriptor).st_mode
        if stat.S_ISREG(mode):
            return os.lseek(descriptor, 0, os.SEEK_CUR) == 0
        if not (stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode)):
            return False
        return _becomes_readable(descriptor, PIPE_SECONDS if stat.S_ISFIFO(mode) else SOCKET_SECONDS)
    except (OSError, ValueError):  # The stream has no descriptor.
        return False


def _becomes_readable(descriptor: int, seconds: float) -> bool:
    if sys.platform == "win32":  # select() rejects pipes there.
        from dsd_core.windows import kernel

        deadline = time.monotonic() + (0 if kernel.is_msys_terminal(descriptor) else seconds)
        while not (is_readable := kernel.is_pipe_readable(descriptor)) and time.monotonic() < deadline:
            time.sleep(POLL_SECONDS)
        return is_readable
    else:
        return bool(select.select([descriptor], [], [], seconds)[0])
