"""Bindings for consoles, pipes, files and jobs. Failures raise OSError, unless a function says otherwise."""

import ctypes
import re
import sys
from collections.abc import Callable
from ctypes import byref, sizeof, wintypes
from functools import cache
from typing import Any

assert sys.platform == "win32"

import msvcrt  # noqa: E402

kernel32 = ctypes.WinDLL("kernel32", use_last_error=True)

ENABLE_VIRTUAL_TERMINAL_PROCESSING = 4
ERROR_LOCK_VIOLATION = 33
FILE_END_OF_FILE_INFO, FILE_NAME_INFO = 6, 2
FSCTL_SET_SPARSE = 0x900C4
JOB_OBJECT_EXTENDED_LIMIT_INFORMATION, JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE = 9, 0x2000
LOCKFILE_FAIL_IMMEDIATELY, LOCKFILE_EXCLUSIVE_LOCK = 1, 2
PROCESS_POWER_THROTTLING, EXECUTION_SPEED, IGNORE_TIMER_RESOLUTION = 4, 1, 4
PROCESS_TERMINATE, PROCESS_SET_QUOTA, PROCESS_QUERY_LIMITED_INFORMATION = 1, 0x100, 0x1000
SEM_FAILCRITICALERRORS, SEM_NOGPFAULTERRORBOX = 1, 2

LOCK_OFFSET = 1 << 62
"""The byte that file locks cover. Windows enforces locks on readers, so it lies beyond any content."""

_ConsoleHandler = ctypes.WINFUNCTYPE(wintypes.BOOL, wintypes.DWORD)
_console_handlers: list[object] = []
"""Keeps the callbacks alive, since Windows holds only their addresses."""


class Handle(ctypes.c_void_p):
    """A handle or pointer. ctypes turns its base class into a Python int, which it passes on with only 32 bits."""


class _Overlapped(ctypes.Structure):
    _fields_ = (("internal", ctypes.c_size_t * 2), ("offset", ctypes.c_uint64), ("event", Handle))


class _JobLimits(ctypes.Structure):
    """JOBOBJECT_EXTENDED_LIMIT_INFORMATION on 64-bit Windows."""

    _fields_ = (("time_limits", ctypes.c_int64 * 2), ("flags", wintypes.DWORD), ("other_limits", ctypes.c_uint64 * 15))


kernel32.CreateJobObjectW.restype = kernel32.OpenProcess.restype = Handle


def require(result: Any) -> Any:
    """Return the result of a Windows call, or raise its error if the result is zero."""
    if not result:
        raise ctypes.WinError(ctypes.get_last_error())
    return result


def add_console_handler(handler: Callable[[int], bool]) -> None:
    """Have Windows call `handler(event)` in a new thread for each console event. Returning False passes the event on."""
    _console_handlers.append(_ConsoleHandler(handler))
    kernel32.SetConsoleCtrlHandler(_console_handlers[-1], True)


def enable_escape_sequences(descriptor: int) -> None:
    """Make a console interpret colours and cursor movements, which cmd's does not by default. Other streams are left alone."""
    mode = wintypes.DWORD()
    if kernel32.GetConsoleMode(_handle(descriptor), byref(mode)):
        kernel32.SetConsoleMode(_handle(descriptor), mode.value | ENABLE_VIRTUAL_TERMINAL_PROCESSING)


def is_pipe_readable(descriptor: int) -> bool:
    """Return whether a read would return at once, because the pipe has data or its writer has closed it."""
    available = wintypes.DWORD()
    return not kernel32.PeekNamedPipe(_handle(descriptor), None, 0, None, byref(available), None) or available.value > 0


def is_msys_terminal(descriptor: int) -> bool:
    """Return whether a pipe is really the keyboard of Git Bash, MSYS2 or Cygwin."""
    info = ctypes.create_string_buffer(1024)  # the name's length in 4 bytes, then the name
    kernel32.GetFileInformationByHandleEx(_handle(descriptor), FILE_NAME_INFO, info, sizeof(info))
    return re.search(r"(msys|cygwin)-\w+-pty\d+-from-master", info.raw[4:].decode("utf-16-le", "replace")) is not None


def lock_file(descriptor: int, *, exclusive: bool, wait: bool) -> None:
    """Lock a file until it is closed. Raises BlockingIOError if a conflicting lock is held and `wait` is false."""
    flags = LOCKFILE_EXCLUSIVE_LOCK * exclusive | LOCKFILE_FAIL_IMMEDIATELY * (not wait)
    is_locked = kernel32.LockFileEx(_handle(descriptor), flags, 0, 1, 0, byref(_Overlapped(offset=LOCK_OFFSET)))
    if not is_locked and ctypes.get_last_error() == ERROR_LOCK_VIOLATION:
        raise BlockingIOError("the file is locked")
    require(is_locked)


def make_sparse(descriptor: int) -> None:
    """Let a file's unwritten parts take no disk space, and never be filled with zeros. On FAT and exFAT this does nothing."""
    kernel32.DeviceIoControl(_handle(descriptor), FSCTL_SET_SPARSE, None, 0, None, 0, byref(wintypes.DWORD()), None)


def set_file_size(descriptor: int, nbytes: int) -> None:
    """Resize a file. Unlike `truncate`, this does not write zeros to the new part."""
    size = ctypes.c_int64(nbytes)
    require(kernel32.SetFileInformationByHandle(_handle(descriptor), FILE_END_OF_FILE_INFO, byref(size), sizeof(size)))


def program_name(pid: int) -> str:
    """Return the file name of a process's program, or "" if it cannot be read. psutil's way does not work under Wine."""
    path, size = ctypes.create_unicode_buffer(1024), wintypes.DWORD(1024)
    if process := kernel32.OpenProcess(PROCESS_QUERY_LIMITED_INFORMATION, False, pid):
        kernel32.QueryFullProcessImageNameW(process, 0, path, byref(size))
        kernel32.CloseHandle(process)
    return path.value.rpartition("\\")[2]


def kill_at_exit(pid: int) -> None:
    """Have Windows kill a process when this one ends, however it ends."""
    process = require(kernel32.OpenProcess(PROCESS_TERMINATE | PROCESS_SET_QUOTA, False, pid))
    try:
        require(kernel32.AssignProcessToJobObject(_own_job(), process))
    finally:
        kernel32.CloseHandle(process)


def disable_power_throttling() -> None:
    """Keep this process on fast cores (no EcoQoS) and its timers fine, although its window is minimised or it has none."""
    # Windows 10 knows only the first policy, and refuses a call with both. Each call replaces the one before.
    for policies in (EXECUTION_SPEED, EXECUTION_SPEED | IGNORE_TIMER_RESOLUTION):
        state = (ctypes.c_uint32 * 3)(1, policies, 0)  # the version, the policies to set, and which of them are on
        kernel32.SetProcessInformation(Handle(-1), PROCESS_POWER_THROTTLING, state, sizeof(state))


def disable_error_dialogs() -> None:
    """Make a crash or a missing DLL fail at once, instead of waiting for somebody to close a dialog."""
    kernel32.SetErrorMode(SEM_FAILCRITICALERRORS | SEM_NOGPFAULTERRORBOX)


@cache
def _own_job() -> Handle:
    """Return a job whose only handle stays open until this process ends, which kills its members."""
    job: Handle = require(kernel32.CreateJobObjectW(None, None))
    limits = _JobLimits(flags=JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE)
    require(kernel32.SetInformationJobObject(job, JOB_OBJECT_EXTENDED_LIMIT_INFORMATION, byref(limits), sizeof(limits)))
    return job


def _handle(descriptor: int) -> Handle:
    return Handle(msvcrt.get_osfhandle(descriptor))
