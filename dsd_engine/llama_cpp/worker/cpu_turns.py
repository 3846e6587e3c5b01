"""Turn-taking between the llama.cpp workers of one user on one machine.

A forward pass has hundreds of thread barriers. When passes of several processes oversubscribe the cores, each barrier waits for
a thread that is not running. So a pass takes a ticket, and waits until the passes with earlier tickets leave enough cores free.

A ticket is a named pipe, `<time in ns>-<pid>-<threads>-<core mask>` in hexadecimal, which its owner holds open. Waiters sleep
on it, and wake when the owner finishes or dies. Tickets of stopped processes are ignored, and every ticket expires.
"""

import os
import select
import stat
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple, Self

import psutil

VARIABLE = "DSD_CPU_TURNS"
"""The environment variable that disables CPU turn-taking when set to 0."""

MAX_TICKET_SECONDS = 3.0
"""The age at which a ticket expires, and so the longest wait. A longer pass is a prefill: its barriers are far apart, and the
operating system shares its cores well enough."""
RECHECK_SECONDS = 0.1
"""How often a waiter looks for expired tickets and stopped owners."""


class Ticket(NamedTuple):
    """A pass that is waiting or running. Tickets sort in order of arrival."""

    taken_ns: int
    pid: int
    threads: int
    cores: int
    """Bit mask of the cores that its process may run on."""

    @property
    def name(self) -> str:
        return f"{self.taken_ns:x}-{self.pid:x}-{self.threads:x}-{self.cores:x}"

    def is_stale(self) -> bool:
        """Return whether the ticket has expired or its owner is stopped."""
        age = (time.time_ns() - self.taken_ns) / 1e9
        with suppress(psutil.Error):  # a dead owner is detected through the pipe
            if age > RECHECK_SECONDS and psutil.Process(self.pid).status() == psutil.STATUS_STOPPED:
                return True
        return abs(age) > MAX_TICKET_SECONDS


class CpuTurns:
    """One process's access to the queue in `directory`. With None, or if the directory is unusable, passes never wait.

    It runs for every pass, so it uses plain strings and `os`: `pathlib` took longer than the system calls.
    """

    _waited_seconds = 0.0
    """The time for which this process has waited for its turns."""

    @classmethod
    def own_clock(cls) -> float:
        """Return the seconds of a clock that stands still while this process waits for a turn."""
        return time.perf_counter() - cls._waited_seconds

    def __init__(self, directory: Path | None, cores: set[int]) -> None:
        self.is_shared = False
        """Whether another process took a turn between the last two turns of this one, or was ahead of it."""
        self._directory = "" if directory is None else str(directory)
        self._cores = sum(1 << core for core in cores)
        self._left_ns = 0
        self._held: tuple[str, int] | None = None
        """The path and the open pipe of this process's ticket."""

    def turn(self, threads: int, max_threads: int = 1) -> Self:
        """Wait until `threads` cores are free, and hold them to the end of the `with` block that this call heads.

        A single thread meets no barriers, and does not queue, unless its process may use more (`max_threads`). Otherwise one
        worker's trial of a single thread would slow the others, and make them all give up their threads. It queues on a
        single core too, where a draft step would hold up the pass that the next stage waits for.
        """
        if not self._directory or threads == max_threads == 1 < self._cores.bit_count():
            return self
        ticket = Ticket(time.time_ns(), os.getpid(), threads, self._cores)
        name, began = ticket.name, time.perf_counter()
        try:
            self.is_shared = _private_directory(self._directory).st_mtime_ns != self._left_ns
            path = f"{self._directory}/{name}"
            os.mkfifo(path, 0o600)
            self._held = path, os.open(path, os.O_RDWR)
            while os.listdir(self._directory) != [name] and _wait_for_one(Path(self._directory), ticket):
                self.is_shared = True
        except OSError:
            pass  # Turns only add speed.
        CpuTurns._waited_seconds += time.perf_counter() - began
        return self

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        if self._held is None:
            return
        (path, pipe), self._held = self._held, None
        with suppress(OSError):
            os.unlink(path)
            self._left_ns = os.lstat(self._directory).st_mtime_ns
        os.write(pipe, b"\0")  # not every system wakes the readers of a named pipe when it is closed
        os.close(pipe)


def queue_directory() -> Path | None:
    """Return the directory in which this user's workers queue, or None if turn-taking is off."""
    if sys.platform == "win32" or os.environ.get(VARIABLE) == "0":
        return None
    parent = "/dev/shm" if os.access("/dev/shm", os.W_OK) else tempfile.gettempdir()
    return Path(parent) / f"dsd-cpu-turns-{os.getuid()}"


def _private_directory(path: str) -> os.stat_result:
    """Return the status of the queue's directory. Raises PermissionError if another user could write there."""
    try:
        found = os.lstat(path)
    except FileNotFoundError:  # at any time: temporary directories get cleaned up
        os.makedirs(path, 0o700, exist_ok=True)
        found = os.lstat(path)
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.getuid() or found.st_mode & 0o077:
        raise PermissionError(f"{path} is not private")
    return found


def _wait_for_one(directory: Path, own: Ticket) -> bool:
    """Sleep until an earlier pass ends, or briefly. Returns False at once if there are enough cores for `own`."""
    with ExitStack() as pipes:
        ahead = []
        threads, cores = own.threads, own.cores
        for ticket in _tickets(directory):
            if ticket < own and ticket.cores & own.cores and (pipe := _open_if_held(directory / ticket.name, pipes)):
                ahead.append(pipe)
                threads, cores = threads + ticket.threads, cores | ticket.cores
        if not ahead or threads <= cores.bit_count():
            return False
        select.select(ahead, [], [], RECHECK_SECONDS)
        return True


def _tickets(directory: Path) -> Iterator[Ticket]:
    """Yield the valid tickets, and delete the stale ones."""
    for path in directory.iterdir():
        try:
            ticket = Ticket(*(int(part, 16) for part in path.name.split("-")))
        except (TypeError, ValueError):
            continue
        if ticket.is_stale():
            path.unlink(missing_ok=True)
        else:
            yield ticket


def _open_if_held(path: Path, pipes: ExitStack) -> int | None:
    """Open the read end of a ticket's pipe, or return None if its owner has finished or died."""
    with suppress(FileNotFoundError):
        pipe = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
        pipes.callback(os.close, pipe)
        try:
            os.read(pipe, 1)
        except BlockingIOError:
            return pipe
    return None
