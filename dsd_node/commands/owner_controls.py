"""Lets `dsd down`, `dsd pause` and `dsd logs` act on a node that no `dsd up` supervises.

As under `dsd up`, the owner's wishes are marker files in a directory that nobody else can write to. No port takes them.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing
from functools import partial
from pathlib import Path

from dsd_core.cli import log_file
from dsd_core.cli.logs import ROUTINE
from dsd_core.cli.stop_signals import stop_once
from dsd_core.errors import DsdError, UsageError, without_codes
from dsd_core.local_state.node_files import STATE_FILE
from dsd_core.network import private_file
from dsd_core.network.identity import KEY_FILE
from dsd_core.system.tasks import in_background
from dsd_node.control import AT_ONCE_FILE, STOP_FILE
from dsd_node.directory_lock import DirectoryLock
from dsd_node.node_config import NodeConfig
from dsd_node.pause_request import end_untimed_pause

POLL_SECONDS = 0.5
SOURCE = "node"


@asynccontextmanager
async def under_owners_control(config: NodeConfig) -> AsyncIterator[Callable[[str], None]]:
    """Log to the node's file and obey `dsd down` during the block. Yield a function that adds a line to that file."""
    directory = config.control_dir
    # A service starts with --wait, and must not undo its owner's pause at the next login.
    if directory is None or not await asyncio.to_thread(_forget_last_run, directory, keeps_pause=config.wait):
        yield lambda _: None
        return
    with closing(log_file.LogFile(directory / log_file.FILE)) as file:
        write = partial(file.write, SOURCE)
        logging.root.addHandler(handler := _Records(write))
        try:
            async with in_background(_obey_stop(directory)):
                yield write
        except DsdError as error:  # A service may have no other log.
            write(f"error: {without_codes(str(error))}")
            raise
        finally:
            logging.root.removeHandler(handler)


def _forget_last_run(directory: Path, *, keeps_pause: bool) -> bool:
    """Delete what an earlier node has left, or return False if the directory is unsafe or taken, which the start reports."""
    try:
        private_file.exists(directory / KEY_FILE)
        with DirectoryLock(directory) as lock:
            lock.take()
            for name in (STATE_FILE, STOP_FILE, AT_ONCE_FILE):
                if (directory / name).exists():  # On a read-only disk, even a missing file cannot be deleted.
                    (directory / name).unlink()
            if not keeps_pause:
                end_untimed_pause(directory)
    except (UsageError, OSError):
        return False
    return True


async def _obey_stop(directory: Path) -> None:
    while not (directory / STOP_FILE).exists():  # noqa: ASYNC110 - files have no event
        await asyncio.sleep(POLL_SECONDS)
    stop_once()


class _Records(logging.Handler):
    """Passes on the records that need attention. Those at DEBUG may hold prompts, so they never reach the disk."""

    def __init__(self, write: Callable[[str], None]) -> None:
        super().__init__(logging.INFO)
        self.setFormatter(log_file.PlainFormatter())
        self._write = write

    def emit(self, record: logging.LogRecord) -> None:
        if record.levelno > logging.INFO:
            self._write(f"{record.levelname.lower()}: {self.format(record)}")
        elif record.name not in ROUTINE:
            self._write(self.format(record))
