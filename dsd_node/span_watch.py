"""The watch over a loaded span, for the events that end its service: idleness, faults, and memory that has become free."""

import asyncio
import logging
from collections.abc import Coroutine
from dataclasses import dataclass
from typing import Any

from dsd_core.errors import DsdError
from dsd_core.waiting import Reason
from dsd_engine.loader.damage import Damage, OnRead, find_damage
from dsd_engine.weights.retention.in_use import FileClaim
from dsd_node.node_status import NodeStatus
from dsd_node.placement.current_model import Cause, CurrentModel, Move
from dsd_node.presence import Presence
from dsd_node.shortage import ShortageWatch
from dsd_node.span_services import Loaded

log = logging.getLogger(__name__)

STRANDED_IDLE_SECONDS = 20.0
"""How long a volunteer that cannot follow its host keeps the old layers in memory. Few clients ask for them any more."""
WAKE_HOLD_SECONDS = 600.0
"""How long a woken node waits for the request that woke it, which waits as long for the other stages to load."""


@dataclass(frozen=True, slots=True)
class SpanWatch:
    loaded: Loaded
    current: CurrentModel
    presence: Presence
    status: NodeStatus
    round_seconds: float

    def endings(self, cause: Cause, *, was_woken: bool) -> list[Coroutine[Any, Any, Move | DsdError]]:
        """Return the waits for each event. One ends with the move to make, or with the reason why the node leaves."""
        faults = self._until_failed(), self._until_damaged()
        return [self._until_idle(was_woken=was_woken), *faults, self._until_memory_returns(cause)]

    async def _until_failed(self) -> DsdError:
        """Wait until the GPU has disappeared, or has failed under PyTorch, which can use it again only in a new process."""
        scheduler = self.loaded.scheduler
        if scheduler.device == "cpu" or not hasattr(scheduler.span, "failure"):
            await asyncio.Event().wait()
        while not (failure := getattr(scheduler.span, "failure", None)):  # noqa: ASYNC110 - the compute thread sets it
            await asyncio.sleep(self.round_seconds)
        return DsdError(f"{failure.cause}, so this node has left the swarm", f"{failure.remedy}, then start it again")

    async def _until_damaged(self) -> Move | DsdError:
        """Wait until a check after a failed audit finds damaged weights. Return their repair, or why the node leaves."""
        sharing, spans = self.presence.sharing, FileClaim.of(self.loaded.scheduler.span).spans

        def find(on_read: OnRead) -> Damage | None:
            return find_damage(self.loaded.plan.source, spans, sharing.offered_ranges() if sharing else {}, on_read)

        damage = await self.presence.weight_check.until_damaged(find)
        if not damage.is_repairable:
            return damage.error
        log.warning("%s; this node repairs it, and loads it again", damage.error.cause)
        return self.current.as_move(Cause.DAMAGE)

    async def _until_idle(self, *, was_woken: bool) -> Move:
        """Wait until no request has run or waited for as long as --idle-unload says.

        A woken node first waits for a frame, whatever its client says meanwhile. Or stages could wake each other in turn.
        """
        clock, service, scheduler = asyncio.get_running_loop().time, self.loaded.service, self.loaded.scheduler
        busy_at, admitted = clock(), service.sessions.admitted
        held_until = busy_at + WAKE_HOLD_SECONDS if was_woken else busy_at
        while True:
            await asyncio.sleep(self.round_seconds)
            is_stranded = self.status.problem == Reason.CANNOT_FOLLOW
            limit = STRANDED_IDLE_SECONDS if is_stranded else self.current.config.idle_unload_seconds
            if service.sessions.admitted != admitted or service.has_waiting_request or not service.sessions.is_idle():
                busy_at, admitted = clock(), service.sessions.admitted
            elif limit is not None and clock() - busy_at >= limit and (scheduler.frames_submitted or clock() > held_until):
                return self.current.as_move(Cause.IDLE)

    async def _until_memory_returns(self, cause: Cause) -> Move:
        watch = ShortageWatch(self.loaded, self.status, self.round_seconds, may_move=self.presence.mover is not None)
        await watch.until_memory_returns(follows_shortage=cause is Cause.MEMORY)
        return self.current.as_move(Cause.MEMORY)
