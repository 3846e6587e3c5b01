"""When a node only relays: while its owner has paused it, and outside its --hours.

Such a node advertises itself as a relay, so that clients send it no requests.
"""

import asyncio
import gc
import sys
from contextlib import AbstractAsyncContextManager

from dsd_core.planning.partition.leaving import HAND_OVER_SECONDS
from dsd_core.system.tasks import in_background
from dsd_core.waiting import Reason
from dsd_engine.model.host_memory import trim_heap
from dsd_engine.model.load_attempt import LoadAbandoned
from dsd_node.control import AT_ONCE_FILE, PAUSE_FILE, PAUSE_HAND_OVER_SECONDS
from dsd_node.node_config import NodeConfig
from dsd_node.node_status import NodeStatus

POLL_ROUNDS = 0.5
"""The clock is polled like the files, since it jumps after a suspend, and when the time zone changes."""


class Pauses:
    """Follows the clock and the marker files of `dsd pause`. A pause that has begun is carried through before it can end."""

    def __init__(self, config: NodeConfig, status: NodeStatus) -> None:
        self._hours = config.hours
        self._directory = config.control_dir
        self._status = status
        self.poll_seconds = POLL_ROUNDS * config.round_seconds

    def reason(self) -> Reason | None:
        """Return why the node should not serve now, or None if it should."""
        if self._has(PAUSE_FILE):
            return Reason.PAUSED
        return Reason.HOURS if self._hours and not self._hours.are_now else None

    def _has(self, marker: str) -> bool:
        return self._directory is not None and (self._directory / marker).exists()

    async def watch(self) -> None:
        """Wait for the next pause, and begin it."""
        while self._hours or self._directory:
            if reason := self.reason():
                self._status.report_pausing(reason)
                return
            await asyncio.sleep(self.poll_seconds)

    def abandoning(self) -> AbstractAsyncContextManager[None]:
        """Return a context that a pause interrupts with LoadAbandoned."""

        async def interrupt() -> None:
            await self._status.pausing.wait()
            raise LoadAbandoned

        return in_background(interrupt())

    @property
    def hand_over_seconds(self) -> float:
        return PAUSE_HAND_OVER_SECONDS if self._status.pause is Reason.PAUSED else HAND_OVER_SECONDS

    async def until_cut_short(self) -> None:
        """Wait until the owner no longer wants the hand-over of a pause."""
        while self.reason() and not self._has(AT_ONCE_FILE):  # noqa: ASYNC110 - files have no event
            await asyncio.sleep(self.poll_seconds)


def release_memory() -> None:
    """Return what an unloaded span has left in this process to the system. llama.cpp's memory ends with its worker."""
    gc.unfreeze()
    gc.collect()
    if torch := sys.modules.get("torch"):
        torch.cuda.empty_cache()
        if torch.backends.mps.is_available():
            torch.mps.empty_cache()
    trim_heap()
