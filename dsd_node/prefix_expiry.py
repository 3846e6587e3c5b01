"""Deletes the prompts on a node's disk when their time is up, whether or not the node has a span."""

import asyncio
from contextlib import suppress
from pathlib import Path

from dsd_core.errors import UsageError
from dsd_core.local_state.home_files import HomeFiles
from dsd_core.system import data_dirs
from dsd_node.directory_lock import DirectoryLock
from dsd_node.second_node import directory_beside
from dsd_node.stage.disk.directory import DIRECTORY, delete_if_plain
from dsd_node.stage.disk.store import expire_prefixes

EXPIRY_INTERVAL_SECONDS = 3600.0


async def expire_hourly(data_dir: Path | None, lock: DirectoryLock) -> None:
    """Run until cancelled. `lock` is that of `data_dir`: another node's unfinished files would look like leftovers."""
    if data_dir:
        await asyncio.to_thread(delete_plain_prefixes, data_dir)
    while data_dir:
        with suppress(UsageError, OSError):
            if (data_dir / DIRECTORY).is_dir():
                lock.take()
                await asyncio.to_thread(expire_prefixes, data_dir)
        await asyncio.sleep(EXPIRY_INTERVAL_SECONDS)


def delete_plain_prefixes(node_dir: Path) -> None:
    """Delete the unencrypted prefixes of this node, of the user's default nodes, and of the second node beside each.

    Some of those nodes may never start again.
    """
    home = HomeFiles()
    for directory in {node_dir, home.node_dir, *data_dirs.of_all_nodes()}:
        delete_if_plain(directory)
        delete_if_plain(directory_beside(directory))
