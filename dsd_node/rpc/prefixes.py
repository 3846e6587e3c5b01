"""The gRPC service that removes the cached prefixes of deleted chats. It needs no span, so a paused node has it too."""

import asyncio
import logging
from pathlib import Path
from typing import Any

from dsd_core.network.transport import Transport
from dsd_core.wire.chats import chat_labels_from_wire
from dsd_core.wire.v1 import prefixes_pb2, prefixes_pb2_grpc
from dsd_node.stage.disk.store import forget_chats
from dsd_node.stage.known_chats import KnownChats

log = logging.getLogger(__name__)


class PrefixService(prefixes_pb2_grpc.PrefixServiceServicer):
    def __init__(self, transport: Transport, chats: KnownChats, data_dir: Path | None) -> None:
        self._transport = transport
        self._chats = chats
        self._data_dir = data_dir
        self._unswept: set[str] = set()
        """The ids of the deleted chats that the disk may still have."""
        self._sweeping: asyncio.Task[None] | None = None

    async def ForgetChats(self, request: prefixes_pb2.ForgetChatsRequest, context: Any) -> prefixes_pb2.ForgetChatsResponse:
        labels, now = chat_labels_from_wire(request.chats), asyncio.get_running_loop().time()
        chat_ids = self._chats.delete(self._transport.caller(context), labels, now)
        if self._data_dir is not None:
            self._unswept = set(filter(self._chats.was_deleted, self._unswept | chat_ids))  # That bounds them.
            if self._sweeping is None or self._sweeping.done():
                self._sweeping = asyncio.create_task(self._sweep(self._data_dir))
            await asyncio.shield(self._sweeping)  # A slow disk may outlast the caller's deadline.
        return prefixes_pb2.ForgetChatsResponse()

    async def _sweep(self, data_dir: Path) -> None:
        """Delete the files. One sweep serves all calls that wait, since a node without a span has to read every header."""
        while self._unswept:
            chat_ids, self._unswept = self._unswept, set()
            try:
                await asyncio.to_thread(forget_chats, data_dir, chat_ids)
            except OSError as error:
                log.warning("the prefixes of a deleted chat stay in %s until they expire: %s", error.filename, error.strerror)
