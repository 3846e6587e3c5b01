"""Loads the ggml backends that a build ships as separate libraries, as llama.cpp's release archives do.

Such a build has a library for each GPU API and for each generation of CPU. ggml picks the best CPU variant, and silently skips
every library that does not load.
"""

import ctypes as C
import os
import re
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

ERROR_SYSTEM_INTEGRITY_POLICY_VIOLATION = 4551
BLOCKED = "Smart App Control or a company's policy blocks llama.cpp's unsigned DLLs, with error 4551"
UNBLOCK = "turn it off in Windows Security > App & browser control, or run DSD in WSL"
"""Smart App Control has no exceptions for single files."""


def load_backends(calls: Any, folder: Path) -> None:
    """Register the backends in `folder`. Raises OSError, with the loader's message, if none of its CPU variants loads."""
    if sys.platform == "win32":
        # ggml's LoadLibrary does not look for dependencies, such as cuBLAS and OpenMP, beside a DLL. ctypes does.
        load_errors(folder, "cpu|cuda|vulkan")
        # The ROCm build needs the HIP runtime beside it, not the driver's. It finds the other ROCm libraries in PATH.
        for path in folder.glob("amdhip64*.dll"):
            with suppress(OSError):
                C.CDLL(str(path))
    calls.ggml_backend_load_all_from_path(os.fsencode(folder))
    if _libraries(folder, "cpu") and not calls.ggml_backend_reg_by_name(b"CPU"):
        raise OSError(next(iter(load_errors(folder, "cpu")), "none of its CPU backends supports this processor"))


def load_errors(folder: Path, backends: str = "cuda|hip|metal|sycl|vulkan") -> list[str]:
    """Load the libraries of the backends that match a pattern, and return the system loader's message for each failure."""
    errors = []
    for path in _libraries(folder, backends):
        try:
            C.CDLL(str(path))
        except OSError as error:
            errors.append(loader_message(error))
    return errors


def cpu_variant(folder: Path) -> str:
    """Name the CPU variant that ggml picks on this processor, such as haswell, or "" if there are no variants."""
    scores = {}
    for path in _libraries(folder, "cpu"):
        with suppress(OSError, AttributeError):
            scores[path.stem.partition("ggml-cpu-")[2]] = C.CDLL(str(path)).ggml_backend_score()
    return max(scores, key=lambda name: scores[name], default="")


def loader_message(error: Exception) -> str:
    """Return why a library did not load, without the advice for programmers that ctypes appends on Windows."""
    if getattr(error, "winerror", None) == ERROR_SYSTEM_INTEGRITY_POLICY_VIOLATION:
        return BLOCKED
    return str(error).partition(". Try using the full path")[0]


def is_blocked(cause: object) -> bool:
    """Return whether a failure quotes that Windows has refused a DLL. Only its text passes the worker and the self-test."""
    return BLOCKED in str(cause)


def _libraries(folder: Path, backends: str) -> list[Path]:
    pattern = re.compile(rf"(lib)?ggml-({backends})(-[\w.]+)?\.(so|dll)")
    return sorted(path for path in folder.glob("*ggml-*") if pattern.fullmatch(path.name))
