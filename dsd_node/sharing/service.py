"""The gRPC service from which peers download weights."""

import asyncio
import logging
import math
import time
from collections.abc import Callable
from typing import Any

from dsd_core.errors import InvalidWeights, ProtocolError
from dsd_core.network.relaying.token_bucket import Bandwidth
from dsd_core.network.transport import Transport
from dsd_core.wire.v1 import weights_pb2, weights_pb2_grpc
from dsd_engine.weights.sharing.hash_list import CHUNK_BYTES, HASH_BYTES
from dsd_engine.weights.sharing.offer import FileRange
from dsd_node.sharing.offers import Offers

log = logging.getLogger(__name__)

CONCURRENT_READS = 2
"""Disk reads at a time, so that uploads leave threads for the node's other work."""


class WeightService(weights_pb2_grpc.WeightServiceServicer):
    """Sends byte ranges of what is on offer, within the upload limit. A caller can name nothing else."""

    def __init__(self, offers: Offers, transport: Transport, megabits: float | None, is_busy: Callable[[], bool]) -> None:
        self._offers = offers
        self._transport = transport
        self._bandwidth = Bandwidth(megabits or math.inf)
        self._is_busy = is_busy
        self._reads = asyncio.Semaphore(CONCURRENT_READS)
        self.is_withheld = False
        self.read_at = -math.inf
        """When a peer last read anything, by `time.monotonic`."""

    async def Read(self, request: weights_pb2.ReadRequest, context: Any) -> weights_pb2.ReadResponse:
        if len(request.key) != HASH_BYTES or request.length > CHUNK_BYTES:
            raise ProtocolError(f"a read names a key of {HASH_BYTES} bytes, and at most {CHUNK_BYTES} bytes of its data")
        item = self._offers.find(request.key)
        if item is None or self.is_withheld:
            return weights_pb2.ReadResponse(is_busy=self._is_busy())
        count = min(request.length, len(item) - request.offset)
        if count <= 0:
            return weights_pb2.ReadResponse(size=len(item), is_busy=self._is_busy())
        self.read_at = time.monotonic()
        now = asyncio.get_running_loop().time()
        await asyncio.sleep(self._bandwidth.spend(self._transport.caller(context), count, now))
        if isinstance(item, FileRange):
            content = await self._read(item, request.offset, count)
        else:
            content = item[request.offset : request.offset + count]
        return weights_pb2.ReadResponse(content=content, size=len(item) if content else 0, is_busy=self._is_busy())

    async def _read(self, item: FileRange, offset: int, count: int) -> bytes:
        """Return b"" if the file has changed or is gone. Its new content is none of the caller's business."""
        try:
            async with self._reads:
                return await asyncio.to_thread(item.read, offset, count)
        except InvalidWeights as error:
            if self._offers.withdraw(item):
                log.warning("a file is no longer offered to peers: %s", error)
            return b""
