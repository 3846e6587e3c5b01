"""The system calls that the tests need, and that Python 3.11 lacks."""

import ctypes
import os
import signal
import struct
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from pathlib import Path

PR_SET_PDEATHSIG, PR_SET_MM, PR_SET_CHILD_SUBREAPER = 1, 35, 36
PR_SET_MM_MAP = 14
M_PERTURB, PERTURB_BYTE = -6, 165
OVERWRITE_FREED_MEMORY = {"MALLOC_PERTURB_": str(PERTURB_BYTE), "GLIBC_TUNABLES": "glibc.malloc.tcache_count=0"}
"""With these variables, glibc overwrites all that a program frees. A use after free then crashes at once, and not by chance."""

_command_lines: list[ctypes.Array[ctypes.c_char]] = []
"""The kernel reads these buffers for as long as the process lives."""


@cache
def _libc() -> ctypes.CDLL:
    libc = ctypes.CDLL(None, use_errno=True)
    libc.prctl.argtypes = [ctypes.c_int, *[ctypes.c_ulong] * 4]
    libc.sbrk.restype = ctypes.c_ulong
    return libc


@contextmanager
def adopting_orphans() -> Iterator[None]:
    """Within the block, a descendant that loses its parent becomes a child of this process."""
    _libc().prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    try:
        yield
    finally:
        _libc().prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


@contextmanager
def overwriting_freed_memory() -> Iterator[None]:
    """Apply OVERWRITE_FREED_MEMORY to this process within the block, but for the few small chunks that each thread caches."""
    _libc().mallopt(M_PERTURB, PERTURB_BYTE)
    try:
        yield
    finally:
        _libc().mallopt(M_PERTURB, 0)


def end_with_parent() -> None:
    """Have this process get SIGKILL when its parent ends."""
    _libc().prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)


def join_namespaces(pid: int, *names: str) -> None:
    """Move this process into namespaces of another, such as "net". It must have one thread."""
    for name in names:
        with open(f"/proc/{pid}/ns/{name}") as namespace:
            if _libc().setns(namespace.fileno(), 0):
                raise OSError(ctypes.get_errno(), f"cannot join the {name} namespace of process {pid}")


def set_command_line(words: Sequence[str]) -> None:
    """Change what `ps` and psutil show for this process. A kernel without CONFIG_CHECKPOINT_RESTORE ignores it."""
    text = b"".join(os.fsencode(word) + b"\0" for word in words)
    _command_lines.append(ctypes.create_string_buffer(text))
    start = ctypes.addressof(_command_lines[-1])
    ctypes.c_void_p.in_dll(_libc(), "program_invocation_name").value = start  # A command hides its secrets by this.
    # The call sets all of the process's addresses, so it needs the present ones. proc(5) numbers these fields.
    stat = dict(enumerate(Path("/proc/self/stat").read_text().rpartition(")")[2].split(), start=3))
    code_and_data = [int(stat[field]) for field in (26, 27, 45, 46)]
    heap_and_stack = [int(stat[47]), _libc().sbrk(ctypes.c_long(0)), int(stat[28])]
    environment = [int(stat[50]), int(stat[51])]
    no_new_auxv_or_executable = 0, 0, -1
    layout = struct.pack(
        "12QIi", *code_and_data, *heap_and_stack, start, start + len(text), *environment, *no_new_auxv_or_executable
    )
    buffer = ctypes.create_string_buffer(layout)
    _libc().prctl(PR_SET_MM, PR_SET_MM_MAP, ctypes.addressof(buffer), len(layout), 0)
