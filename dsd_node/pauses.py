"""The shell around `limits/pause_policy.py`: it follows the clock, the owner's files, the battery and the traffic.

A paused node advertises itself as a relay, so that clients send it no requests.
"""

import asyncio
import gc
import math
import sys
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace
from datetime import datetime

from dsd_core.errors import StorageFull, UsageError
from dsd_core.local_state.resting_node import OwnNode
from dsd_core.planning.partition.leaving import HAND_OVER_SECONDS
from dsd_core.sizes import MIB
from dsd_core.system import battery
from dsd_core.system.tasks import in_background
from dsd_core.waiting import Reason
from dsd_engine.model.host_memory import trim_heap
from dsd_engine.model.load_attempt import LoadAbandoned
from dsd_node.control import AT_ONCE_FILE, PAUSE_HAND_OVER_SECONDS
from dsd_node.limits.pause_policy import Conditions, Pause, pause_for
from dsd_node.limits.traffic import MonthlyTraffic, read_traffic, write_traffic
from dsd_node.node_config import NodeConfig
from dsd_node.node_status import NodeStatus
from dsd_node.pause_request import requested_pause
from dsd_node.presence import Presence
from dsd_node.second_node import directory_beside
from dsd_node.switching.requests import cancel as cancel_switch

POLL_ROUNDS = 0.5
"""The clock is polled like the files, since it jumps after a suspend, and when the time zone changes."""
BATTERY_POLL_SECONDS = 5.0
TRAFFIC_SAVE_SECONDS, MAX_UNSAVED_BYTES = 5.0, MIB
"""The traffic is saved at this interval once it has grown by this much, so that an idle node seldom writes to its disk."""


class Pauses:
    """Tells a node when to pause. A pause that has begun is carried through before it can end."""

    def __init__(
        self,
        config: NodeConfig,
        status: NodeStatus,
        *,
        is_volunteer: bool = False,
        traffic_bytes: Callable[[], int] = int,
        owner_active_at: Callable[[], float] = lambda: -math.inf,
    ) -> None:
        """`traffic_bytes` returns the process's traffic, and `owner_active_at` the loop's time of the owner's last frame."""
        self._config = config
        self._directory = config.control_dir
        self._status = status
        self._yields_on_battery = is_volunteer and not config.serve_on_battery
        self._traffic_bytes = traffic_bytes
        self._owner_active_at = owner_active_at
        self._traffic: MonthlyTraffic | None = None
        self._second_traffic: MonthlyTraffic | None = None
        """The traffic that the node of a second model has last saved. The limit is for both together."""
        self._counted_bytes = traffic_bytes()
        self._unplugged_at: float | None = None
        self.poll_seconds = POLL_ROUNDS * config.round_seconds

    @asynccontextmanager
    async def following(self, presence: Presence) -> AsyncIterator[None]:
        """Follow the battery and the traffic during the block. Raises UsageError if the saved traffic cannot be read."""
        async with AsyncExitStack() as cleanup:
            if self._yields_on_battery:
                if await asyncio.to_thread(battery.is_on_battery):
                    self._unplugged_at = -math.inf  # Nothing is loaded yet, so no grace would save a move.
                await cleanup.enter_async_context(in_background(self._follow_battery()))
            if self._config.traffic_limit_bytes:
                data_dir, now = self._config.data_dir, local_time()
                saved = await asyncio.to_thread(read_traffic, data_dir) if data_dir else None
                self._traffic = saved or MonthlyTraffic(now.year, now.month)
                self._second_traffic = await asyncio.to_thread(self._read_second_traffic)
                cleanup.callback(lambda: self._save(self._count_traffic()))
                await cleanup.enter_async_context(in_background(self._keep_traffic_saved()))
                await cleanup.enter_async_context(in_background(self._withhold_at_limit(presence)))
            yield

    def current(self) -> Pause | None:
        """Return why the node should not serve now, or None if it should."""
        return pause_for(self.conditions(), local_time())

    def conditions(self) -> Conditions:
        conditions = Conditions(requested_pause(self._directory) if self._directory else None, self._config.hours)
        if self._traffic:
            traffic = self._count_traffic().together_with(self._second_traffic)
            conditions = replace(conditions, traffic=traffic, traffic_limit_bytes=self._config.traffic_limit_bytes)
        if self._unplugged_at is not None:
            now = asyncio.get_running_loop().time()
            idle_seconds = min(now - self._owner_active_at(), self._seconds_since_wake())
            conditions = replace(conditions, unplugged_seconds=now - self._unplugged_at, owner_idle_seconds=idle_seconds)
        return conditions

    async def watch(self) -> None:
        """Wait for the next pause, and begin it."""
        while self._directory or self._config.hours or self._traffic or self._yields_on_battery:
            if pause := self.current():
                self._status.report_pausing(pause)
                await asyncio.to_thread(self._cancel_switch)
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
        """The end of --hours is an appointment, so it is kept more strictly than the others."""
        is_off_hours = self._status.pause is not None and self._status.pause.reason is Reason.HOURS
        return HAND_OVER_SECONDS if is_off_hours else PAUSE_HAND_OVER_SECONDS

    async def until_cut_short(self) -> None:
        """Wait until the owner no longer wants the hand-over of a pause. The owner's own requests need it to go on."""
        while pause := pause_for(replace(self.conditions(), owner_idle_seconds=math.inf), local_time()):
            if pause.reason is Reason.PAUSED and self._directory and (self._directory / AT_ONCE_FILE).exists():
                return
            await asyncio.sleep(self.poll_seconds)

    def _cancel_switch(self) -> None:
        """Withdraw this node's own switch of models. It could not lead that to its end, and its peers would wait for it."""
        if self._config.data_dir:
            with suppress(StorageFull, UsageError):  # Once the machines load, the switch needs no leader.
                cancel_switch(self._config.data_dir)

    def _seconds_since_wake(self) -> float:
        return OwnNode(self._directory).seconds_since_wake() if self._directory else math.inf

    async def _follow_battery(self) -> None:
        while True:
            await asyncio.sleep(BATTERY_POLL_SECONDS)
            if not await asyncio.to_thread(battery.is_on_battery):
                self._unplugged_at = None
            elif self._unplugged_at is None:
                self._unplugged_at = asyncio.get_running_loop().time()

    def _count_traffic(self) -> MonthlyTraffic:
        assert self._traffic, "only a node with a limit counts"
        total_bytes = self._traffic_bytes()
        self._traffic = self._traffic.plus(total_bytes - self._counted_bytes, local_time())
        self._counted_bytes = total_bytes
        return self._traffic

    async def _keep_traffic_saved(self) -> None:
        saved_bytes = self._count_traffic().nbytes
        while True:
            await asyncio.sleep(TRAFFIC_SAVE_SECONDS)
            self._second_traffic = await asyncio.to_thread(self._read_second_traffic)
            traffic = self._count_traffic()
            if abs(traffic.nbytes - saved_bytes) >= MAX_UNSAVED_BYTES:
                await asyncio.to_thread(self._save, traffic)
                saved_bytes = traffic.nbytes

    async def _withhold_at_limit(self, presence: Presence) -> None:
        """Do not wait for the hand-over, in whose 15 minutes a relay or a source of weights could send gigabytes."""
        while True:
            presence.withhold_traffic(is_withheld=self.conditions().is_traffic_used_up)
            await asyncio.sleep(self.poll_seconds)

    def _read_second_traffic(self) -> MonthlyTraffic | None:
        with suppress(UsageError):  # The second node itself refuses a damaged file.
            return read_traffic(directory_beside(self._config.data_dir)) if self._config.data_dir else None
        return None

    def _save(self, traffic: MonthlyTraffic) -> None:
        if self._config.data_dir:
            with suppress(StorageFull, UsageError):  # The limit still holds in this run, and the next save includes this.
                write_traffic(self._config.data_dir, traffic)


def local_time() -> datetime:
    return datetime.fromtimestamp(time.time())


def release_memory() -> None:
    """Return what an unloaded span has left in this process to the system. llama.cpp's memory ends with its worker."""
    gc.unfreeze()
    gc.collect()
    if torch := sys.modules.get("torch"):
        torch.cuda.empty_cache()
        if torch.backends.mps.is_available():
            torch.mps.empty_cache()
    trim_heap()
