"""The connection of a `Client`. It opens on demand, retries requests, and follows the swarm to another model."""

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from functools import partial
from typing import TypeVar
from weakref import WeakKeyDictionary

from dsd_client.chat.documents.extractor import Extractor
from dsd_client.processing.target_model import TargetModel
from dsd_client.sdk.batch import END
from dsd_client.sdk.concurrency_limit import Slot
from dsd_client.sdk.error_wording import naming_arguments
from dsd_client.sdk.lazy_resource import LazyResource
from dsd_client.sdk.model_watch import ModelReplaced, ModelWatch
from dsd_client.sdk.retries import Retries
from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.deadline import Deadline
from dsd_client.swarm.own_node import is_served_for, wake_own_node
from dsd_core.errors import DsdError, ErrorText, UsageError

Value = TypeVar("Value")

CLOSED = ErrorText("the client is closed", "make another", "call it inside its `with` block")


class Connection:
    """Runs calls on a `SwarmClient` that `create` makes. Errors name Python's arguments, and not flags."""

    def __init__(self, create: Callable[[], SwarmClient], retries: int, *, keeps_model: bool) -> None:
        with naming_arguments():
            create()  # It checks the arguments.
        self.create = create
        self.swarm: LazyResource[SwarmClient] = LazyResource(create)
        self.is_closed = False
        self.keeps_model = keeps_model
        """Whether the model stays after a switch: it was named, or the program may hold its token ids."""
        self.error: DsdError | None = None
        """The error of the latest failed attempt to connect."""
        self._retries = retries
        self._last_target: TargetModel | None = None
        """The target stays readable after `mark_closed`."""
        self._watch: tuple[SwarmClient, ModelWatch] | None = None
        self._documents = WeakKeyDictionary[SwarmClient, Extractor]()

    @property
    def target(self) -> TargetModel:
        if self.is_closed and self._last_target:
            self.keeps_model = True
            return self._last_target
        swarm = self.swarm.current
        if swarm is None:
            raise UsageError("the client is not connected", "call `await client.connect()` first")
        self.keeps_model = True
        return swarm.target

    async def connect(self) -> SwarmClient:
        return await Retries(self._retries, Deadline(None)).call(partial(self._connected, Deadline(None)))

    def documents_of(self, swarm: SwarmClient) -> Extractor:
        """Return the extractor for a connection's chats. It works on one event loop only, as the connection does."""
        return self._documents.setdefault(swarm, Extractor())

    def mark_closed(self) -> None:
        """Refuse further calls. The caller then closes `swarm`."""
        self.swarm.require_own_loop()
        self.is_closed = True
        if swarm := self.swarm.current:
            self._last_target = swarm.target

    def require_not_closed(self) -> None:
        if self.is_closed:
            raise UsageError(CLOSED)

    async def _connected(self, deadline: Deadline) -> SwarmClient:
        self.require_not_closed()
        with naming_arguments():
            try:
                if self.swarm.current is None or self.swarm.current.is_public:
                    await deadline.wait(partial(wake_own_node, self._can_do_without_own_node))
                    self.require_not_closed()
                return await deadline.wait(self.swarm.get)
            except DsdError as error:
                self.error = error
                raise

    async def _can_do_without_own_node(self) -> bool:
        """A node pauses on battery only in a public swarm, so it is of no use to a private one."""
        return not self.create().is_public or await is_served_for(self._borrowed())

    @asynccontextmanager
    async def _borrowed(self) -> AsyncIterator[SwarmClient]:
        self.require_not_closed()
        yield await self.swarm.get()

    async def _begin(self, start: Callable[[SwarmClient], Awaitable[Value]], deadline: Deadline) -> Value:
        """Connect if that is needed, and return the result of `start`. If the swarm has replaced the model, connect anew."""
        while True:
            swarm = await self._connected(deadline)
            if self.keeps_model:
                return await start(swarm)
            try:
                return await self._watch_of(swarm).unless_replaced(partial(start, swarm))
            except ModelReplaced:
                if self.keeps_model:
                    raise
                if self.swarm.current is swarm:
                    await self.swarm.close(at_once=True)

    def _watch_of(self, swarm: SwarmClient) -> ModelWatch:
        if self._watch is None or self._watch[0] is not swarm:
            self._watch = swarm, ModelWatch(swarm.is_model_replaced)
        return self._watch[1]

    async def call(self, call: Callable[[SwarmClient], Awaitable[Value]]) -> Value:
        deadline = Deadline(None)
        with naming_arguments():
            return await Retries(self._retries, deadline).call(partial(self._begin, call, deadline))

    def request(
        self, request: Callable[[SwarmClient], AsyncGenerator[Value, None]], deadline: Deadline, *, is_streamed: bool,
        slot: Slot | None,
    ) -> AsyncGenerator[Value, None]:  # fmt: skip
        """Yield the items of a request, with retries."""

        async def attempt() -> AsyncGenerator[Value, None]:
            async def start(swarm: SwarmClient) -> tuple[ModelWatch, AsyncGenerator[Value, None], Value]:
                items = await cleanup.enter_async_context(aclosing(request(swarm)))
                return self._watch_of(swarm), items, await anext(items, END)

            with naming_arguments():
                async with AsyncExitStack() as cleanup:
                    watch, items, item = await self._begin(start, deadline)
                    with watch.explaining():
                        while item is not END:
                            yield item
                            item = await anext(items, END)

        return Retries(self._retries, deadline, slot).stream(attempt, is_streamed=is_streamed)
