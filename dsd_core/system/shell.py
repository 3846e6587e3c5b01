"""Commands that are printed for the user to paste, quoted for their shell."""

import re
import shlex
import sys
from collections.abc import Iterable
from contextlib import suppress
from enum import StrEnum
from os import PathLike

import psutil


class Shell(StrEnum):
    POSIX = "sh"
    CMD = "cmd"
    POWERSHELL = "powershell"


WINDOWS_SHELLS = {
    "cmd.exe": Shell.CMD,
    "powershell.exe": Shell.POWERSHELL,
    "pwsh.exe": Shell.POWERSHELL,
    "bash.exe": Shell.POSIX,  # Git Bash and MSYS2
}

PLAIN_WORD = re.compile(r"-[A-Za-z]|(--|[\w./\\])[\w./\\:=+-]*", re.ASCII)
"""A word that neither cmd nor PowerShell splits or expands."""

POWERSHELL_SPECIAL = re.compile('[$`"\u201c-\u201e]')
"""The characters that PowerShell interprets between double quotes. It takes typographic quotes for quotes."""


def command_line(words: Iterable[str | PathLike[str]], shell: Shell | None = None) -> str:
    """Return a command that passes exactly `words` when it is pasted into `shell` (default: the user's shell)."""
    shell = shell or user_shell()
    line = " ".join(quote(word, shell) for word in words)
    # PowerShell prints a quoted first word instead of running it.
    return f"& {line}" if shell is Shell.POWERSHELL and line.startswith(('"', "'")) else line


def quote(word: str | PathLike[str], shell: Shell | None = None) -> str:
    """Quote one word for `shell`. On Windows the result suits both cmd and PowerShell, unless it has one of $ ` % and "."""
    text, shell = str(word), shell or user_shell()
    if shell is Shell.POSIX:
        return shlex.quote(text)
    if PLAIN_WORD.fullmatch(text):
        return text
    if shell is Shell.CMD:
        # cmd expands %NAME% even between quotes, but keeps %"NAME"%, which names no variable.
        return "%".join(_double_quoted(part) if part else "" for part in text.split("%")) or '""'
    if POWERSHELL_SPECIAL.search(text):
        return "'" + re.sub("['\u2018-\u201b]", r"\g<0>\g<0>", text) + "'"
    return f'"{text}"'


def user_shell() -> Shell:
    """Return the shell that started this process. On Windows that is the nearest known ancestor, or else PowerShell."""
    if sys.platform == "win32":
        from dsd_core.system.windows import kernel

        with suppress(psutil.Error, OSError):
            for ancestor in psutil.Process().parents():
                if shell := WINDOWS_SHELLS.get(kernel.program_name(ancestor.pid).lower()):
                    return shell
        return Shell.POWERSHELL
    else:
        return Shell.POSIX


def _double_quoted(text: str) -> str:
    """Quote for the C runtime's argument parser, where backslashes are special only before a quote."""
    return '"' + re.sub(r'(\\+)(?="|\Z)', r"\1\1", text).replace('"', '""') + '"'
