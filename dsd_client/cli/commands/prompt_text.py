"""Assembles the prompts of `generate` and `chat` from their argument, stdin, or both."""

import os
import re
import select
import stat
import sys
import time
from collections.abc import Iterator
from io import BufferedIOBase
from typing import Any, cast

import click

from dsd_core.cli.standard_streams import STDIN
from dsd_core.errors import UsageError
from dsd_core.system.written_text import SAVE_AS_UTF_8, NotText, decode

PIPE_SECONDS, SOCKET_SECONDS = 60.0, 2.0
"""Seconds to wait for stdin, if it is a pipe or a socket, when a prompt argument is also given.

A shell pipeline eventually delivers data or closes. A descriptor left open by a remote shell or another program may do neither.
"""
POLL_SECONDS = 0.02
_NEVER_IN_UTF_8 = re.compile(rb"[\0\xfe\xff]")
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
        parts = ["" if sys.stdin.isatty() else _decoded(sys.stdin.buffer.read())]
    else:
        parts = [_decoded(sys.stdin.buffer.read()) if _has_piped_input() else "", argument or ""]
    return "\n".join(part for part in parts if part).replace("\r\n", "\n")


def is_typed() -> bool:
    """Return whether a person types stdin. Git Bash's terminal is a pipe."""
    if sys.platform == "win32" and not sys.stdin.isatty():
        from dsd_core.system.windows import kernel

        return kernel.is_msys_terminal(STDIN)
    return sys.stdin.isatty()


def piped_lines() -> Iterator[str]:
    """Yield the lines of stdin, those in UTF-8 as they arrive. A line in a code page has surrogates, which the chat refuses.

    Other input is read to its end, since in UTF-16 and UTF-32 the byte of a line feed is also part of other characters.
    """
    stream = cast(BufferedIOBase, sys.stdin.buffer)
    pending = bytearray()
    while chunk := stream.read1():
        if _NEVER_IN_UTF_8.search(chunk):
            yield from _decoded(bytes(pending) + chunk + stream.read()).split("\n")
            return
        pending += chunk
        if b"\n" in chunk:
            complete, _, pending = pending.rpartition(b"\n")
            yield from _utf_8_lines(complete + b"\n")
    yield from _utf_8_lines(pending)


def _utf_8_lines(content: bytearray) -> list[str]:
    return [line.decode("utf-8-sig", "surrogateescape") for line in content.splitlines()]


def _decoded(content: bytes) -> str:
    """Decode stdin's bytes and strip the final line break, which the shell adds. Raises UsageError if they are no text."""
    try:
        return decode(content).removesuffix("\n")
    except NotText as error:
        in_cmd = ["run `chcp 65001` first, in cmd"] if sys.platform == "win32" else []
        raise UsageError(f"stdin cannot be read: {error}", SAVE_AS_UTF_8, *in_cmd) from None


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
        from dsd_core.system.windows import kernel

        deadline = time.monotonic() + (0 if kernel.is_msys_terminal(descriptor) else seconds)
        while not (is_readable := kernel.is_pipe_readable(descriptor)) and time.monotonic() < deadline:
            time.sleep(POLL_SECONDS)
        return is_readable
    else:
        return bool(select.select([descriptor], [], [], seconds)[0])
