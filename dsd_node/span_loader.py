"""Loading a node's span off the event loop, while placement may still change which layers it should be."""

import asyncio
import gc
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TypeAlias, TypeVar
from weakref import WeakSet

from dsd_core.errors import DsdError
from dsd_core.membership.record import is_same_model
from dsd_core.system.tasks import cancel_all, in_background
from dsd_engine.model.interface import Progress, Span
from dsd_engine.model.load_attempt import LoadAbandoned, LoadAttempt
from dsd_engine.weights.disk.span_copies import remove_copies
from dsd_engine.weights.retention.in_use import FileClaim, LastServed
from dsd_node.draft_head import AUTO, OFF, load_with_head
from dsd_node.node_status import NodeStatus
from dsd_node.placement.current_model import CurrentModel
from dsd_node.placement.last_kv_type import load_with_last_kv_type
from dsd_node.placement.moves import Mover
from dsd_node.placement.serving_plan import ServingPlan

Result = TypeVar("Result")
Load: TypeAlias = Callable[[ServingPlan, range], Span]
"""A function that loads a span of a model's layers. It is called in a worker thread."""


class SpanLoader:
    """Loads and downloads the spans of the current model, the last of them with a draft head, and keeps them on the disk."""

    def __init__(self, load: Load, current: CurrentModel, head: str, status: NodeStatus, last_served: LastServed) -> None:
        self._current = current
        self._load = load
        self._head = head
        self._status = status
        self._jobs: list[range] = []
        """The spans that threads are loading or downloading."""
        self._last_served = last_served
        self._loaded = FileClaim()
        """The files of the span that was loaded last. They stay while it is unloaded, and until the next one has loaded."""
        self._next: list[FileClaim] = []
        """The files of a move that has begun."""
        self._downloads: WeakSet[FileClaim] = WeakSet()
        """The finished downloads that a move, a switch or new settings still wait for."""
        self.is_stored_only = False
        """Whether the swarm's model was chosen by a request, which must not start a download."""

    @property
    def is_working(self) -> bool:
        return bool(self._jobs)

    def download(self, layers: range, progress: Progress) -> FileClaim:
        """Put the weights of `layers` on the disk, where they stay while the caller keeps the result. Runs in a thread."""
        return self.download_of(self._current.plan, layers, progress)

    def download_of(self, plan: ServingPlan, layers: range, progress: Progress) -> FileClaim:
        """Do the same for any plan."""
        claim = self._work(lambda each, span: each.runtime.download(span, progress), plan, layers)
        self._downloads.add(claim)
        return claim

    def keep_downloads(self) -> None:
        """Keep what has been downloaded until the next load has ended. Call it before a move drops its download."""
        self._next += self._downloads

    def close(self) -> None:
        for claim in (self._loaded, *self._next):
            claim.close()

    def _work(self, job: Callable[[ServingPlan, range], Result], plan: ServingPlan, layers: range) -> Result:
        self._jobs.append(layers)
        try:
            return load_with_head(job, plan, layers, self._head_of(plan), is_stored_only=self.is_stored_only)
        finally:
            self._jobs.remove(layers)

    async def load(self, mover: Mover | None) -> Span:
        """Load the current layers, or those that the swarm comes to need: a download can take an hour, and peers may join."""
        try:
            span = await self._load_latest(mover)
        finally:
            self._next = []
        self._loaded.close()  # A call that is still ending may refer to the earlier span.
        self._loaded = FileClaim.of(span)
        await asyncio.to_thread(self._last_served.note, "layers", self._loaded)
        if not self._current.plan.sizing.drafter:  # An earlier run may have had one.
            await asyncio.to_thread(self._last_served.note, "drafter", FileClaim())
        return span

    async def remove_copies(self) -> None:
        """Delete what earlier spans hold of the loaded one's tensors. It may rewrite gigabytes, so run it while serving."""
        if not (spans := self._loaded.spans):
            return
        is_cancelled = threading.Event()

        def check(written: int, total: int) -> None:
            if is_cancelled.is_set():
                raise LoadAbandoned

        try:
            await asyncio.to_thread(remove_copies, spans, check)
        finally:
            is_cancelled.set()

    async def _load_latest(self, mover: Mover | None) -> Span:
        if mover is None:
            return await self._load_now(self._current.plan, self._current.layers, LoadAttempt())
        while True:
            await mover.wait_for_download()
            if (span := await self._load_unless_moved(mover)) is not None:
                return span
            gc.collect()  # The next span needs the memory of the abandoned one.

    async def _load_unless_moved(self, mover: Mover) -> Span | None:
        layers = self._current.layers
        attempt = LoadAttempt()
        loading = asyncio.create_task(self._load_now(mover.plan_to_load, layers, attempt))
        moving = asyncio.create_task(mover.next_move())
        try:
            await asyncio.wait([loading, moving], return_when=asyncio.FIRST_COMPLETED)
            if not moving.done():
                return loading.result()
            self.keep_downloads()
            mover.begin(moving.result())
            self._status.abandoned_layers = layers
            await asyncio.to_thread(attempt.abandon)
            with suppress(LoadAbandoned, DsdError):  # The thread only has to release its files, or to end a download's chunk.
                (await loading).close()
            self._status.abandoned_layers = None
            return None
        finally:
            await cancel_all([loading, moving])

    async def _load_now(self, plan: ServingPlan, layers: range, attempt: LoadAttempt) -> Span:
        load = partial(load_with_last_kv_type, self._load, self._current.config.data_dir)
        work = partial(self._work, load, plan, layers)
        async with in_background(self._abandon_on_pause(attempt)):
            return await self._status.retry(partial(asyncio.to_thread, attempt.run, work))

    async def _abandon_on_pause(self, attempt: LoadAttempt) -> None:
        await self._status.pausing.wait()
        await asyncio.to_thread(attempt.abandon)

    def _head_of(self, plan: ServingPlan) -> str:
        """Return the --draft-head for a plan. A named head was trained for the model that the node started with."""
        is_first = is_same_model(plan.source.shape, self._current.first.source.shape)
        return self._head if self._head == OFF or is_first else AUTO
