"""Deletes the prompts on a node's disk when their time is up, whether or not the node has a span."""

import asyncio
from contextlib import suppress
from pathlib import Path

from dsd_core.errors import UsageError
from dsd_node.directory_lock import DirectoryLock
from dsd_node.stage.disk.store import DIRECTORY, expire_prefixes

EXPIRY_INTERVAL_SECONDS = 3600.0


async def expire_hourly(data_dir: Path | None, lock: DirectoryLock) -> None:
    """Run until cancelled. `lock` is that of `data_dir`: another node's unfinished files would look like leftovers."""
    while data_dir:
        with suppress(UsageError, OSError):
            if (data_dir / DIRECTORY).is_dir():
                lock.take()
                await asyncio.to_thread(expire_prefixes, data_dir)
        await asyncio.sleep(EXPIRY_INTERVAL_SECONDS)
