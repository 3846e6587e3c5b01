"""Hides the secrets among a command's arguments from the process list, which every account of a Unix machine can read.

The kernel shows the memory in which the process received its arguments. Python works on copies, so that can be overwritten.
Windows shows a command line only to its own account and to administrators, and `dsd.exe` keeps a copy that is out of reach.
"""

import os
import re
import sys
from collections.abc import Sequence

from dsd_core.errors import without_codes

SECRET_FLAGS = ("--join", "--api-key")
MASK = b"*"
_URL_CREDENTIALS = re.compile(rb"(?<=://)[^/\s]+(?=@)")


def hide_secret_arguments() -> None:
    """Overwrite this process's secret arguments with MASK. `sys.argv` stays as it is."""
    words = [os.fsencode(word) for word in sys.orig_argv]
    if sys.platform not in ("linux", "darwin") or masked(words) == words:
        return
    import ctypes  # Most commands have no secret, and start sooner without it.

    libc = ctypes.CDLL(None)
    if sys.platform == "darwin":
        libc._NSGetArgv.restype = ctypes.POINTER(ctypes.POINTER(ctypes.c_void_p))
        start = libc._NSGetArgv()[0][0]
    else:
        start = ctypes.c_void_p.in_dll(libc, "program_invocation_name").value or 0
    start += len(ctypes.string_at(start)) + 1  # The arguments follow the program's name, each ended by a null byte.
    shown = b"\0".join(words[1:])
    if ctypes.string_at(start, len(shown)) == shown:  # A program that embeds Python may have passed it other arguments.
        ctypes.memmove(start, b"\0".join(masked(words[1:])), len(shown))


def masked(words: Sequence[bytes]) -> list[bytes]:
    """Return the arguments, each of the same length, without keys, join codes, tokens and the passwords of URLs."""
    return [_masked_word(word, previous) for previous, word in zip([b"", *words], words, strict=False)]


def _masked_word(word: bytes, previous: bytes) -> bytes:
    text = os.fsdecode(word)
    flag, _, value = word.partition(b"=")
    if os.fsdecode(previous) in SECRET_FLAGS:
        return MASK * len(word)
    if value and os.fsdecode(flag) in SECRET_FLAGS:
        return flag + b"=" + MASK * len(value)
    if not text.startswith("-") and os.sep not in text and without_codes(text) != text:  # pasted in the wrong place
        return MASK * len(word)
    return _URL_CREDENTIALS.sub(lambda found: MASK * len(found[0]), word)
