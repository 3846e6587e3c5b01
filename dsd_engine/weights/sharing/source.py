"""One peer from which chunks are downloaded: its calls, its pace and its failures."""

import asyncio
import logging
import math
import time
from collections.abc import Callable
from contextlib import nullcontext
from enum import Enum, auto

from dsd_core.activations.choice import LAN_ROUND_TRIP
from dsd_core.address import Address
from dsd_core.errors import DsdError, ProtocolError
from dsd_core.membership.record import PeerRecord
from dsd_core.network.links.paths import Paths, advertised_paths
from dsd_core.network.links.scopes import Scope, scope_of
from dsd_core.network.rpc.shared_channels import SharedChannels
from dsd_core.network.rpc.stubs import weight_stub
from dsd_core.network.status import errors_of
from dsd_core.wire.v1 import weights_pb2
from dsd_engine.weights.downloaded_bytes import DOWNLOADED
from dsd_engine.weights.sharing.hash_list import MAX_LIST_BYTES, Chunk
from dsd_engine.weights.sharing.pacing import Pace

log = logging.getLogger(__name__)

CONCURRENT_CHUNKS = 4
CALL_SECONDS = 15.0
"""The deadline of one request, which is sized to take a small fraction of it."""
ASSUMED_RATE = 1e6
"""Bytes per second of a source that has not been measured."""
FAILED_RATE = 1e3
"""The rate of a source that has failed, so that it is asked again only when no other will do."""
RETRY_SECONDS = 1.0
LAN_RETRY_SECONDS = 300.0
"""How long the hub stands in for a source that failed. Another network's private address fails only by a timeout."""
DISTRUST_SECONDS = 600.0
"""How long a source that broke the protocol or sent wrong bytes is not asked. Its disk may have been repaired by then."""
MAX_LAN_ROUND_TRIP = 3 * LAN_ROUND_TRIP
"""Seconds. A VPN has private addresses too, but is rarely faster than the hub. The margin keeps a busy LAN in use."""


class Outcome(Enum):
    COMPLETE = auto()
    MISSING = auto()
    TOO_SLOW = auto()


class Source:
    def __init__(self, record: PeerRecord, channels: SharedChannels, is_busy: Callable[[], bool]) -> None:
        self.record = record
        self.backlog = 0
        """The bytes of the chunks that are assigned to this source."""
        self.error: DsdError | None = None
        """Why the last chunk failed, if it did."""
        self.retry_at = -math.inf
        self._channels = channels
        self._is_busy_here = is_busy
        self._is_busy_there = False
        self._pace = Pace()
        self._slots = asyncio.Semaphore(CONCURRENT_CHUNKS)
        self._turn = asyncio.Lock()

    def __str__(self) -> str:
        return f"the peer at {self.record.addresses[0]}"

    @property
    def lan_paths(self) -> Paths:
        is_far = MAX_LAN_ROUND_TRIP < self._pace.round_trip < math.inf
        return () if is_far else tuple(filter(_is_private, self.record.addresses))

    @property
    def is_working_on_lan(self) -> bool:
        has_rested = self.error is None or time.monotonic() >= self.retry_at + LAN_RETRY_SECONDS
        return has_rested and bool(self.lan_paths)

    @property
    def is_untried(self) -> bool:
        return self._pace.rate is None and not self.backlog

    @property
    def is_distrusted(self) -> bool:
        return isinstance(self.error, ProtocolError) and time.monotonic() < self.retry_at

    def seconds_for(self, nbytes: int, *, behind_backlog: bool = True) -> float:
        """Predict how long a further `nbytes` would take."""
        return (nbytes + behind_backlog * self.backlog / CONCURRENT_CHUNKS) / (self._pace.rate or ASSUMED_RATE)

    def note_success(self) -> None:
        if not self.is_distrusted:
            self.error = None

    def note_failure(self, error: DsdError, *, lan_only: bool = False) -> None:
        """A call with `lan_only` is expected to fail if the peer is in another home, and the hub then stands in."""
        if self.is_distrusted or error is self.error:
            return
        if (self.error is None and not lan_only) or isinstance(error, ProtocolError):
            log.warning("a download of weights failed: %s", error)
        self.error, self._pace.rate = error, FAILED_RATE
        self.retry_at = time.monotonic() + (DISTRUST_SECONDS if isinstance(error, ProtocolError) else RETRY_SECONDS)

    async def read(self, chunk: Chunk, parts: list[bytes], paths: Paths | None, gives_up: Callable[[int], bool]) -> Outcome:
        """Append the rest of a chunk to its unverified `parts`, unless `gives_up(bytes left)`. Raises DsdError."""
        paths = paths or advertised_paths(self.record)
        received, length = sum(map(len, parts)), chunk.length
        async with self._slots:
            while length is None or received < length:
                if self.error is not None and time.monotonic() < self.retry_at:
                    raise self.error
                if length is not None and gives_up(length - received):
                    return Outcome.TOO_SLOW
                content, size = await self._paced_call(paths, chunk, received, (length or MAX_LIST_BYTES) - received)
                if not size:
                    return Outcome.MISSING
                if length is None and (length := size) > MAX_LIST_BYTES:
                    raise ProtocolError(f"{self} sent a hash list of more than {MAX_LIST_BYTES} bytes", "update DSD")
                parts.append(content)
                received += len(content)
        return Outcome.COMPLETE

    async def _paced_call(self, paths: Paths, chunk: Chunk, received: int, left: int) -> tuple[bytes, int]:
        """Return the next bytes of a chunk, and the reply's `size`. While either end is busy, calls take turns and pause."""
        while self._pace.round_trip == math.inf:
            await self._measure_round_trip(paths, chunk.key)
        async with self._turn if self._is_busy else nullcontext():
            offset, length = chunk.offset + received, min(left, self._pace.request_bytes)
            reply, seconds = await self._call(paths, weights_pb2.ReadRequest(key=chunk.key, offset=offset, length=length))
            content = reply.content  # Each access copies it.
            if reply.size:
                expected = min(length, reply.size - offset) if chunk.length is None else length
                if expected <= 0 or len(content) != expected:
                    raise ProtocolError(f"{self} sent {len(content)} bytes instead of {length}", "restart DSD there")
                await asyncio.sleep(self._pace.note_reply(expected, seconds, is_busy=self._is_busy))
        return content, reply.size

    async def _measure_round_trip(self, paths: Paths, key: bytes) -> None:
        await self._call(paths, weights_pb2.ReadRequest(key=key))  # It may include the handshake.
        _, seconds = await self._call(paths, weights_pb2.ReadRequest(key=key))
        self._pace.note_round_trip(seconds)

    async def _call(self, paths: Paths, request: weights_pb2.ReadRequest) -> tuple[weights_pb2.ReadResponse, float]:
        with await self._channels.shortest(paths, self.record.peer) as channel, errors_of(str(self)):
            started = time.perf_counter()
            reply = await weight_stub(channel).Read(request, timeout=CALL_SECONDS)
        self._is_busy_there = reply.is_busy
        DOWNLOADED.add(len(reply.content))
        return reply, time.perf_counter() - started

    @property
    def _is_busy(self) -> bool:
        return self._is_busy_there or self._is_busy_here()


def _is_private(address: Address) -> bool:
    return scope_of(address.host) is not Scope.INTERNET
