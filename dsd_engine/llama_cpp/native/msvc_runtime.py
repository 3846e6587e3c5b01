"""Chooses Microsoft's C++ runtime on Windows. A library can crash on a runtime that is older than its compiler.

A fresh Windows has no runtime, so the wheel brings one, and `dsd setup` copies that beside each build. Windows would prefer
this copy to the system's, which may be newer and which updates keep current.
"""

import ctypes as C
import os
import struct
from contextlib import suppress
from pathlib import Path

RUNTIME_DLLS = "msvcp140*.dll"
"""Python has already loaded vcruntime140.dll, the other part of the runtime."""
VERSION_SIGNATURE = struct.pack("<II", 0xFEEF04BD, 0x10000)
"""The start of a DLL's VS_FIXEDFILEINFO. The file's version follows, in two 32-bit halves."""


def load_newer_runtime(folder: Path) -> None:
    """Load each of the system's runtime DLLs that is newer than its copy in `folder`. Later DLLs bind to the loaded one."""
    system = Path(os.environ.get("SYSTEMROOT", r"C:\Windows"), "System32")
    for copy in sorted(folder.glob(RUNTIME_DLLS)):
        if file_version(system / copy.name) > file_version(copy):
            with suppress(OSError):  # The copy then serves.
                C.CDLL(str(system / copy.name))


def file_version(dll: Path) -> tuple[int, ...]:
    """Return a DLL's version, such as (14, 44, 35211, 0), or () if it is missing or has none."""
    try:
        _, _, rest = dll.read_bytes().partition(VERSION_SIGNATURE)
        minor, major, revision, build = struct.unpack_from("<4H", rest)
    except (OSError, struct.error):
        return ()
    return major, minor, build, revision
