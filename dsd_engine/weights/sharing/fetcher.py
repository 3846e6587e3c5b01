"""Downloads chunks from whichever peers have them, and verifies each against its hash."""

import asyncio
import hashlib
import math
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any, TypeAlias, TypeVar

from dsd_core.errors import DsdError, ErrorText, NoPeers, PeerLost, ProtocolError
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import PeerRecord
from dsd_core.network.banned_peers import BannedPeers
from dsd_core.network.rpc.shared_channels import SharedChannels
from dsd_core.network.transport import Transport
from dsd_core.system.tasks import cancel_all
from dsd_engine.weights.sharing.hash_list import CHUNK_BYTES, Chunk
from dsd_engine.weights.sharing.source import RETRY_SECONDS, Outcome, Source

Result = TypeVar("Result")
Records: TypeAlias = Callable[[], Awaitable[Sequence[PeerRecord]]]

MAX_SOURCES = 16
RECORDS_SECONDS = 2.0
"""How long the list of sources is used before the records are read again."""
PATIENCE_SECONDS = 20.0
"""How long a chunk waits while no source has it. A peer that restarts is back by then."""
SLOW_SECONDS = 2.0
"""How long a chunk stays with its source before one that would take half the time may take over."""


class Fetcher:
    """The fetcher's coroutines run on the event loop that was `attach`ed. Threads use them through `submit`."""

    def __init__(self, transport: Transport, records: Records, banned: BannedPeers, is_busy: Callable[[], bool]) -> None:
        self._own_id = transport.peer_id
        self._channels = SharedChannels(transport)  # On a connection of their own, weights delay no frame.
        self._records = records
        self._is_busy = is_busy
        self._banned = banned
        self._sources: dict[PeerId, Source] = {}
        self._listed: Sequence[PeerRecord] = ()
        self._listed_at = -math.inf
        self._loop: asyncio.AbstractEventLoop | None = None
        self._tasks: set[asyncio.Task[Any]] = set()
        # The threads of the default executor may all be waiting for chunks.
        self._hasher = ThreadPoolExecutor(1, thread_name_prefix="verify")

    def attach(self) -> None:
        self._loop = asyncio.get_running_loop()

    async def close(self) -> None:
        """End all downloads and connections. The waiting threads get PeerLost."""
        self._loop = None
        await cancel_all(list(self._tasks))
        await self.pause()
        self._hasher.shutdown(wait=False)

    async def pause(self) -> None:
        """Close all connections, and open none until `resume`."""
        await self._channels.pause()

    def resume(self) -> None:
        self._channels.resume()

    def submit(self, work: Callable[[], Coroutine[Any, Any, Result]]) -> "Future[Result]":
        """Start `work` from another thread. Pass the future to `result_of`."""

        async def owned() -> Result:
            task = asyncio.current_task()
            if self._loop is None or task is None:
                raise _closed()
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
            return await work()

        if (loop := self._loop) is None:
            raise _closed()
        return asyncio.run_coroutine_threadsafe(owned(), loop)

    async def records(self, max_age: float) -> Sequence[PeerRecord]:
        """Return the swarm's records. If no peer answers, the last ones stay in use."""
        if time.monotonic() - self._listed_at >= max_age:
            self._listed_at = time.monotonic()
            with suppress(DsdError):
                self._listed = await self._records()
        return self._listed

    async def fetch(self, chunk: Chunk, root: str, *, lan_only: bool = False) -> bytes:
        """Return a verified chunk of the model `root`. Raises NoPeers if no source delivers it.

        With `lan_only`, only working peers on the LAN are asked, once each: the caller has another source.
        """
        deadline = None
        while True:
            sources = await self._sources_for(root)
            usable = [each for each in sources if (each.is_working_on_lan if lan_only else not each.is_distrusted)]
            if (content := await self._ask_in_turn(usable, chunk, lan_only=lan_only)) is not None:
                return content
            deadline = deadline or time.monotonic() + PATIENCE_SECONDS
            if lan_only or time.monotonic() >= deadline or (sources and all(each.is_distrusted for each in sources)):
                raise _unavailable(sources)
            await asyncio.sleep(RETRY_SECONDS)

    async def is_on_lan(self, peer: PeerId, root: str) -> bool:
        """Return whether `peer` is on the LAN. To find out, it is asked at its private addresses for the hash list `root`."""
        key = bytes.fromhex(root)
        for source in await self._sources_for(root):
            if source.record.peer == peer and source.is_working_on_lan:
                answer = await self._ask_in_turn([source], Chunk(key, 0, None, key), lan_only=True)
                return answer is not None and source.is_working_on_lan  # Its round trip is known by now.
        return False

    async def _ask_in_turn(self, sources: list[Source], chunk: Chunk, *, lan_only: bool) -> bytes | None:
        """Return a verified chunk from the first source that delivers it, the fastest first, or None."""
        length = chunk.length or CHUNK_BYTES
        set_aside: dict[Source, list[bytes]] = {}  # slow sources with what they have sent, in case the others lack the chunk
        while sources or set_aside:
            if sources:
                source, parts = min(sources, key=lambda each: (not each.is_untried, each.seconds_for(length))), list[bytes]()
                sources.remove(source)
            else:
                source, parts = set_aside.popitem()
            gives_up = partial(_is_too_slow, source, sources, length, time.monotonic())
            source.backlog += length
            try:
                outcome = await source.read(chunk, parts, source.lan_paths if lan_only else None, gives_up)
                if outcome is Outcome.COMPLETE:
                    content = await asyncio.wrap_future(self._hasher.submit(_verified, parts, chunk, str(source)))
                    source.note_success()
                    return content
                if outcome is Outcome.TOO_SLOW:
                    set_aside[source] = parts
            except DsdError as error:
                source.note_failure(error, lan_only=lan_only)
            finally:
                source.backlog -= length
        return None

    async def _sources_for(self, root: str) -> list[Source]:
        """Return the peers that share weights. In a large swarm, those that announce `root` go first.

        It may also be the hash of a chat template, which the nodes that use or have ordered it send even without weights.
        """

        def announces(record: PeerRecord) -> bool:
            return root == record.sharing.root or f"={root}" in record.holding.settings or f"={root}".encode() in record.order

        others = (each for each in await self.records(RECORDS_SECONDS) if each.peer != self._own_id)
        records = [each for each in others if each.sharing.is_on or announces(each)]
        allowed = sorted((each for each in records if each.peer not in self._banned), key=announces, reverse=True)
        chosen = {}
        for record in allowed[:MAX_SOURCES]:
            chosen[record.peer] = self._sources.get(record.peer) or Source(record, self._channels, self._is_busy)
            chosen[record.peer].record = record
        listed = {record.peer for record in records}
        self._sources = {peer: source for peer, source in self._sources.items() if peer in listed} | chosen
        return list(chosen.values())


def result_of(future: "Future[Result]") -> Result:
    """Wait in a thread for work that was submitted to a fetcher."""
    try:
        return future.result()
    except CancelledError:
        raise _closed() from None


def _is_too_slow(source: Source, others: Sequence[Source], length: int, started: float, left: int) -> bool:
    """Return whether another source would send all `length` bytes in half the time that this one needs for those `left`."""
    if time.monotonic() - started < SLOW_SECONDS:
        return False
    here = source.seconds_for(left, behind_backlog=False)
    return any(other.error is None and 2 * other.seconds_for(length) < here for other in others)


def _verified(parts: list[bytes], chunk: Chunk, sender: str) -> bytes:
    content = b"".join(parts)
    if hashlib.sha256(content).digest() != chunk.sha256:
        raise ProtocolError(f"{sender} sent weights that fail their SHA-256", "check its disk, and restart DSD there")
    return content


def _unavailable(sources: Sequence[Source]) -> NoPeers:
    if error := next((source.error for source in sources if source.error), None):
        return NoPeers(ErrorText.of(error).after("no peer delivers the model's weights"))
    return NoPeers("no peer offers the weights that this machine needs", "start the node that has the model's file")


def _closed() -> PeerLost:
    return PeerLost("the download of weights was stopped", "start again to resume it")
