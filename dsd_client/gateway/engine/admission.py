"""Admission control: bounds the running and queued completions, and rejects the excess at once with a retry delay.

Senders take turns for the slots that become free, so that a chat does not wait for the end of another program's batch.
"""

import asyncio
from collections import Counter, OrderedDict
from collections.abc import AsyncIterator, Callable, Hashable, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from itertools import chain, zip_longest

from dsd_client.gateway.config import AdmissionConfig
from dsd_core.errors import OutOfCapacity, UsageError

MAX_RETRY_SECONDS = 60.0
"""Maximum retry delay suggested to a rejected client, in seconds."""
INITIAL_ESTIMATE_SECONDS = 2.0
"""Assumed duration of a completion before any has been measured, in seconds."""
EMA_WEIGHT = 0.2
"""Weight of the latest completion in the exponential moving average of their durations."""
POSITION_SECONDS = 1.0
"""The interval at which queued completions learn their positions."""
POSITION_CHANGE = 0.1
"""The least change of a position, as a share, that is reported. Otherwise a long queue would wake as a whole every time."""
MAX_LENT_SLOTS = 16
"""The most slots that completions lend to others while they wait for a machine. All of them go on when it is back, and a node
refuses a peer more than 48 sessions and places in its queue. Without a limit, a short stall would release a whole batch."""
SLOTS_PER_SENDER = 4
"""A sender that has begun fewer completions may borrow a slot beyond that limit. Its requests may not need the absent machine,
and a chat app sends a few at once."""
MAX_REQUEST_CONCURRENCY = 16
"""Maximum number of one request's completions that run at a time. The rest of a batch follow as these finish."""


@dataclass(frozen=True, slots=True)
class Turn:
    """The callbacks of a completion that has got a concurrency slot."""

    on_queue: Callable[[int | None], None]
    on_wait: Callable[[str | None], None]
    """A completion that waits for an absent machine counts as queued, and others may have its slot."""
    has_waited: Callable[[], bool]
    """Returns whether the completion has ever waited for a machine."""


@dataclass(eq=False, slots=True)
class _Ticket:
    sender: Hashable
    on_position: Callable[[int | None], None]
    has_slot: asyncio.Event = field(default_factory=asyncio.Event)
    reported: int = 0
    """The position in the queue that was last reported."""
    has_stalled: bool = False


class Admission:
    """Admits the concurrent completions of a request together, then queues each for a concurrency slot."""

    def __init__(self, config: AdmissionConfig) -> None:
        self._config = config
        self._admitted = 0
        self._admitted_of = Counter[Hashable]()
        self._with_slot: set[_Ticket] = set()
        self._stalled: set[_Ticket] = set()
        """The completions that had a slot, and wait for a machine."""
        self._queues: OrderedDict[Hashable, OrderedDict[_Ticket, None]] = OrderedDict()
        """The completions that wait for a slot, of each sender in the order of their turns."""
        self._position_timer: asyncio.TimerHandle | None = None
        self._at_nodes: dict[_Ticket, int] = {}
        """The position of each completion that has a slot, and waits in a node's queue."""
        self._seconds = INITIAL_ESTIMATE_SECONDS

    @property
    def running(self) -> int:
        return len(self._with_slot - self._at_nodes.keys())

    @property
    def waiting(self) -> int:
        return self._admitted - self.running

    def concurrency_for(self, completions: int) -> int:
        """Return how many of a new request's completions to admit. A batch needs only one free place in the queue."""
        free = self._config.running + self._config.waiting - self._admitted
        return max(1, min(completions, free, self._config.running, MAX_REQUEST_CONCURRENCY))

    def require_room(self, answers: int, sender: Hashable) -> None:
        """Raise OutOfCapacity unless the completions fit. A sender's only one also fits a queue that others have filled."""
        is_only = answers == 1 and sender not in self._admitted_of and self._config.waiting > 0
        if self._admitted + answers > (1 + is_only) * self._config.running + self._config.waiting:
            raise OutOfCapacity(
                f"{self.running} completions are running and {self.waiting} are waiting, which is this gateway's limit",
                "try again later",
                retry_after=self.retry_seconds,
            )

    @contextmanager
    def admitted(self, answers: int, sender: Hashable = None) -> Iterator[None]:
        """Reserve queue capacity for `answers` completions for the duration of the context.

        Raises OutOfCapacity if they do not fit now, and UsageError if they exceed the total capacity.
        """
        if answers > self._config.running + self._config.waiting:
            raise UsageError(f"{answers} completions in one request exceed this gateway's capacity", "ask for fewer")
        self.require_room(answers, sender)
        self._admitted += answers
        self._admitted_of[sender] += answers
        try:
            yield
        finally:
            self._admitted -= answers
            self._admitted_of[sender] -= answers
            if not self._admitted_of[sender]:
                del self._admitted_of[sender]

    @asynccontextmanager
    async def turn(
        self, on_position: Callable[[int | None], None] = lambda position: None, sender: Hashable = None
    ) -> AsyncIterator[Turn]:
        """Wait for a concurrency slot, and hold it while an admitted completion runs.

        `on_position` gets the position in this queue and then in the nodes', which is reported to the yielded turn.
        """
        now = asyncio.get_running_loop().time
        ticket = _Ticket(sender, on_position)

        def on_queue(position: int | None) -> None:
            if position is None:
                self._at_nodes.pop(ticket, None)
            else:
                self._at_nodes[ticket] = position
            on_position(position)

        def on_wait(reason: str | None) -> None:
            if reason is None:
                self._with_slot.add(ticket)  # This may exceed the limit, and then the next completions wait for longer.
                self._stalled.discard(ticket)
            else:
                self._with_slot.discard(ticket)
                self._stalled.add(ticket)
                ticket.has_stalled = True
                self._fill_slots()

        try:
            await self._acquire(ticket)
            started = now()
            try:
                on_position(None)
                yield Turn(on_queue, on_wait, lambda: ticket.has_stalled)
            finally:
                self._seconds += EMA_WEIGHT * (now() - started - self._seconds)
        finally:
            self._with_slot.discard(ticket)
            self._stalled.discard(ticket)
            self._at_nodes.pop(ticket, None)
            self._fill_slots()

    def _fill_slots(self) -> None:
        unlent_slots = max(0, len(self._stalled) - MAX_LENT_SLOTS)
        while self._queues and len(self._with_slot) < self._config.running - unlent_slots:
            self._give_slot(next(iter(self._queues)))
        if not (unlent_slots and self._queues):
            return
        begun = Counter(ticket.sender for ticket in chain(self._with_slot, self._stalled))
        for sender in list(self._queues):
            while sender in self._queues and begun[sender] < SLOTS_PER_SENDER and len(self._with_slot) < self._config.running:
                self._give_slot(sender)
                begun[sender] += 1

    def _give_slot(self, sender: Hashable) -> None:
        """Start the first completion of a sender, whose next one then waits behind the other senders."""
        queue = self._queues.pop(sender)
        ticket, _ = queue.popitem(last=False)
        if queue:
            self._queues[sender] = queue
        self._with_slot.add(ticket)
        ticket.has_slot.set()

    async def _acquire(self, ticket: _Ticket) -> None:
        queue = self._queues.setdefault(ticket.sender, OrderedDict())
        queue[ticket] = None
        self._fill_slots()
        if self._queues and self._position_timer is None:
            self._position_timer = asyncio.get_running_loop().call_later(POSITION_SECONDS, self._report_positions)
        try:
            await ticket.has_slot.wait()
        finally:
            if ticket in queue:
                del queue[ticket]
                if not queue:
                    del self._queues[ticket.sender]
            if not self._queues and self._position_timer is not None:
                self._position_timer.cancel()
                self._position_timer = None

    def _report_positions(self) -> None:
        self._position_timer = asyncio.get_running_loop().call_later(POSITION_SECONDS, self._report_positions)
        in_order = filter(None, chain.from_iterable(zip_longest(*self._queues.values())))
        for position, ticket in enumerate(in_order, max(self._at_nodes.values(), default=0) + 1):
            if abs(position - ticket.reported) >= POSITION_CHANGE * ticket.reported:
                ticket.reported = position
                ticket.on_position(position)

    @property
    def retry_seconds(self) -> float:
        """Estimated time until the current queue has drained, in seconds."""
        return min(MAX_RETRY_SECONDS, self._seconds * (1 + self.waiting / self._config.running))
