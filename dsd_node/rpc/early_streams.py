"""Handling of streams that arrive before their session has been opened."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from weakref import WeakValueDictionary

from dsd_core.membership.ids import PeerId
from dsd_node.limits.quotas import Pool

MAX_WAITING_BYTES = 64 << 20
"""The maximum bytes of messages that wait for their sessions to open. No session's quota covers them yet."""
MAX_PEER_SHARE = 0.5
"""The fraction of the early-stream budget that one peer may use. It is large because the previous stage forwards the first
frames of all clients, and below 1 to leave capacity for other peers."""


class EarlyStreams:
    """Lets streams wait for a session to open. An entry disappears once no stream waits for it."""

    def __init__(self) -> None:
        self._awaited: WeakValueDictionary[bytes, asyncio.Event] = WeakValueDictionary()
        self._budget = Pool("bytes of frames that wait for their sessions", MAX_WAITING_BYTES, MAX_PEER_SHARE)

    def __contains__(self, session_id: bytes) -> bool:
        """Return whether any stream is waiting for this session."""
        return session_id in self._awaited

    def notify_opened(self, session_id: bytes) -> None:
        opened = self._awaited.pop(session_id, None)
        if opened is not None:
            opened.set()

    async def wait_opened(self, session_id: bytes, peer: PeerId, holding: int = 0) -> None:
        """Wait until the session opens, charging `holding` bytes to `peer`. Raises OutOfCapacity if they exceed the budget."""
        with self.holding(peer, holding):
            opened = self._awaited.setdefault(session_id, asyncio.Event())
            await opened.wait()

    @contextmanager
    def holding(self, peer: PeerId, nbytes: int) -> Iterator[None]:
        """Charge a waiting message to `peer` during the block. Raises OutOfCapacity if it exceeds the budget."""
        held = self._budget.claim(peer, nbytes, stranger=False)
        try:
            yield
        finally:
            self._budget.release(held)
