"""Loading a node's span off the event loop, while placement may still change which layers it should be."""

import asyncio
import gc
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TypeAlias

from dsd_core.errors import DsdError
from dsd_core.membership.record import is_same_model
from dsd_core.model.interface import Progress, Span
from dsd_core.tasks import cancel_all
from dsd_node.draft_head import AUTO, OFF, load_with_head
from dsd_node.node_status import LoadAbandoned, NodeStatus
from dsd_node.placement.moves import Mover
from dsd_node.placement.serving_plan import ServingPlan

Load: TypeAlias = Callable[[ServingPlan, range], Span]
"""A function that loads a span of a model's layers. It is called in a worker thread."""


class SpanLoader:
    """Loads and downloads the spans of `plan`, the last of them with a draft head. A switch of models replaces the plan."""

    def __init__(self, load: Load, plan: ServingPlan, head: str, status: NodeStatus) -> None:
        self.plan = plan
        self._load = load
        self._head = head
        self._first_model = plan.source.shape
        self._status = status

    def download(self, layers: range, progress: Progress) -> None:
        """Put the weights of `layers` on the disk. Runs in a thread."""
        self.download_of(self.plan, layers, progress)

    def download_of(self, plan: ServingPlan, layers: range, progress: Progress) -> None:
        """Do the same for any plan."""
        load_with_head(lambda each, span: each.runtime.download(span, progress), plan, layers, self._head_of(plan))

    async def load(self, layers: range, mover: Mover | None) -> Span:
        """Load `layers`, or those that the swarm comes to need instead: a download can take an hour, and peers may join."""
        if mover is None:
            return await self._load_now(layers)
        while True:
            await mover.wait_for_download()
            outcome = await self._load_or_switch(layers, mover)
            if not isinstance(outcome, range):
                return outcome
            layers = outcome
            gc.collect()  # The next span needs the memory of the abandoned one.

    async def _load_or_switch(self, layers: range, mover: Mover) -> Span | range:
        loading, switching = asyncio.create_task(self._load_now(layers)), asyncio.create_task(mover.next_layers(layers))
        try:
            await asyncio.wait([loading, switching], return_when=asyncio.FIRST_COMPLETED)
            if not switching.done():
                return loading.result()
            mover.announce_move(switching.result())
            self._status.abandoned_layers = layers
            with suppress(LoadAbandoned, DsdError):
                (await loading).close()
            self._status.abandoned_layers = None
            return switching.result()
        finally:
            await cancel_all([loading, switching])

    async def _load_now(self, layers: range) -> Span:
        load = partial(load_with_head, self._load, self.plan, layers, self._head_of(self.plan))
        return await self._status.retry(partial(asyncio.to_thread, load))

    def _head_of(self, plan: ServingPlan) -> str:
        """Return the --draft-head for a plan. A named head was trained for the model that the node started with."""
        return self._head if self._head == OFF or is_same_model(plan.source.shape, self._first_model) else AUTO
