"""Ends the worker after a failure that no call reports, before wrong values can reach a reply or a cache.

How llama.cpp's backends report a failed pass or copy:

    CPU, BLAS    llama_decode returns an error
    CUDA, ROCm   the process aborts, at the latest in the wait that precedes every read
    Vulkan       a C++ exception ends the process. The calls that save or restore a state catch it, and return 0
    Metal        the wait logs an error and returns. The tensors keep older values, and only the next pass fails

A worker waits for its device before it reads any result, so ending it inside Metal's log call covers every kind of pass, and
costs a pass nothing. The parent then recovers as after CUDA's abort.
"""

import os
import re
import sys
from typing import NoReturn

FAILED_COMMAND_BUFFER = re.compile(rb"command buffer \d+ failed with status \d+")
"""The error of ggml_metal_synchronize."""


def end_if_pass_failed(error: bytes) -> None:
    """End the process if this error of llama.cpp's log reports a failed pass."""
    if found := FAILED_COMMAND_BUFFER.search(error):
        _end(f"the GPU failed a pass, and may be out of memory: {found[0].decode()}")


def end_on_callback_errors() -> None:
    """End the process if one of DSD's hooks raises. ctypes would print that, and llama.cpp would go on without its work."""
    default = sys.unraisablehook

    def on_error(error: "sys.UnraisableHookArgs") -> None:
        if "ctypes callback" in (error.err_msg or ""):
            _end(f"a hook in llama.cpp failed: {error.exc_value!r}")
        default(error)

    sys.unraisablehook = on_error


def _end(reason: str) -> NoReturn:
    """Exit from inside a call of llama.cpp, which no exception can leave. The parent reports the last line of stderr."""
    os.write(2, f"{reason}\n".encode(errors="replace"))
    os._exit(1)
