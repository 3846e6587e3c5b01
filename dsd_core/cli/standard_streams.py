"""Make stdin, stdout and stderr safe to use despite closed descriptors, encoding errors and full disks."""

import errno
import io
import os
import stat
import sys
from contextlib import suppress
from typing import Any, TextIO

from dsd_core.errors import StorageFull

STDIN, STDOUT, STDERR = range(3)


class FallbackOutput(io.FileIO):
    """An output stream that survives a full disk. Later writes go to the descriptor `instead`, or are discarded."""

    def __init__(self, number: int, instead: int | None = None) -> None:
        super().__init__(number, "wb", closefd=False)
        self._instead = instead
        self.is_full = False

    def write(self, content: Any, /) -> int:
        if not self.is_full:
            try:
                return super().write(content)
            except OSError as error:
                if sys.platform == "win32" and error.errno == errno.EINVAL:  # how a pipe without a reader fails there
                    raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE)) from None
                if error.errno not in StorageFull.NUMBERS:
                    raise
                self.is_full = True
                self._write_fallback(f"cannot write to stdout ({error.strerror}); the output continues here\n".encode())
        self._write_fallback(bytes(content))
        return len(bytes(content))

    def _write_fallback(self, content: bytes) -> None:
        with suppress(OSError):
            while content and self._instead is not None:
                content = content[os.write(self._instead, content) :]


def prepare_streams() -> None:
    """Reopen closed standard streams, and install handling for encoding errors and full disks.

    Call this before opening anything else, or a socket may get the descriptor of a closed stream. Characters that stdout cannot
    encode print as "?". Undecodable input is passed on as surrogates, for its consumer to reject.
    """
    for number in (STDIN, STDOUT, STDERR):
        _require_open(number)
    sys.stdin = sys.stdin or open(os.devnull, encoding="utf-8")  # noqa: SIM115 - as long as the program runs
    sys.stdout = sys.stdout or open(os.devnull, "w", encoding="utf-8")  # noqa: SIM115
    sys.stderr = sys.stderr or open(os.devnull, "w", encoding="utf-8")  # noqa: SIM115
    _prepare_windows_streams()
    if isinstance(sys.stdin, io.TextIOWrapper):
        sys.stdin.reconfigure(errors="surrogateescape")
    sys.stdout = _with_fallback(sys.stdout, STDOUT, "replace", STDERR)
    sys.stderr = _with_fallback(sys.stderr, STDERR, "backslashreplace", None)


def is_written() -> bool:
    """Flush stdout, and return False if any output was diverted because the disk was full."""
    sys.stdout.flush()
    raw = getattr(getattr(sys.stdout, "buffer", None), "raw", None)
    return not (isinstance(raw, FallbackOutput) and raw.is_full)


def _require_open(number: int) -> None:
    try:
        os.fstat(number)
    except OSError:
        os.set_inheritable(os.open(os.devnull, os.O_RDWR), True)  # Gets the lowest free descriptor, which is `number`.


def _prepare_windows_streams() -> None:
    """Use UTF-8 in pipes and files, where the default code page lacks most letters, and escape sequences in consoles."""
    if sys.platform == "win32":
        from dsd_core.system.windows import kernel

        for stream in (sys.stdin, sys.stdout, sys.stderr):
            if isinstance(stream, io.TextIOWrapper) and not os.environ.get("PYTHONIOENCODING"):
                stream.reconfigure(encoding="utf-8")
        kernel.enable_escape_sequences(STDOUT)
        kernel.enable_escape_sequences(STDERR)


def _with_fallback(stream: TextIO, number: int, errors: str, instead: int | None) -> TextIO:
    """Set the stream's encoding error handler, and wrap it to survive a full disk unless it is a terminal or POSIX pipe."""
    if not isinstance(stream, io.TextIOWrapper):
        return stream
    stream.reconfigure(errors=errors)
    try:
        mode = os.fstat(number).st_mode
        needs_wrapper = stat.S_ISREG(mode) or stat.S_ISCHR(mode) or sys.platform == "win32"
        if stream.fileno() != number or stream.isatty() or not needs_wrapper:
            return stream
    except OSError:  # A stream captured by a test has no descriptor.
        return stream
    outlet = io.BufferedWriter(FallbackOutput(number, instead))
    return io.TextIOWrapper(outlet, stream.encoding, errors, line_buffering=stream.line_buffering)
