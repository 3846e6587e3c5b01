"""Carries a node's totals over from its earlier runs, and saves them for its next."""

import asyncio
import logging
from contextlib import suppress
from pathlib import Path

from dsd_core.errors import StorageFull, UsageError
from dsd_core.local_state.totals import Totals, read_totals, write_totals
from dsd_node.node_status import NodeStatus

log = logging.getLogger(__name__)

BUSY_SAVE_SECONDS, IDLE_SAVE_SECONDS = 5.0, 300.0
"""How soon new work is saved, and how soon mere time and traffic. A node that is killed loses that much of its totals."""


async def keep_totals(data_dir: Path, status: NodeStatus) -> None:
    """Run until cancelled, and then save once more. The node must hold the directory's lock meanwhile."""
    try:
        status.earlier_totals = saved = await asyncio.to_thread(read_totals, data_dir)
    except UsageError as error:  # The file stays as it is, since it may hold years.
        log.warning("this run's totals are not saved: %s", error)
        return
    clock = asyncio.get_running_loop().time
    saved_at = clock()
    try:
        while True:
            await asyncio.sleep(BUSY_SAVE_SECONDS)
            totals = status.totals()
            has_worked = (totals.served_requests, totals.computed_tokens) != (saved.served_requests, saved.computed_tokens)
            if has_worked or clock() - saved_at >= IDLE_SAVE_SECONDS:
                saved, saved_at = totals, clock()
                await asyncio.to_thread(_save, data_dir, totals)
    finally:
        _save(data_dir, status.totals())


def _save(data_dir: Path, totals: Totals) -> None:
    with suppress(StorageFull, UsageError):  # A full disk is no reason not to serve, and the next save includes these.
        write_totals(data_dir, totals)
