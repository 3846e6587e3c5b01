"""Keeps a peer list for as long as the node that gave it reports no change (long polling)."""

import asyncio
from contextlib import suppress

from dsd_client.swarm.failover.timers import IDLE_CALL_SECONDS, POLL_SECONDS
from dsd_client.swarm.peers.contact import Contact
from dsd_client.swarm.peers.dialler import Dialler
from dsd_client.swarm.peers.peer_list import CALL_SECONDS, PeerList
from dsd_core.errors import DsdError
from dsd_core.network.rpc.stubs import peer_stub
from dsd_core.network.status import errors_of
from dsd_core.system.tasks import TaskSet, cancel_all
from dsd_core.wire.v1 import peer_pb2


class ListWatch:
    def __init__(self, dialler: Dialler) -> None:
        self._dialler = dialler
        self._found: PeerList | None = None
        self._waiting = TaskSet()

    @property
    def current(self) -> PeerList | None:
        """The watched list, or None if it may be outdated."""
        return self._found if self._waiting else None

    def start(self, found: PeerList) -> None:
        """Watch a list that has just arrived instead of the last. One without a version is polled."""
        if found.responder and found.version:
            for earlier in self._waiting:
                earlier.cancel()
            self._found = found
            self._waiting.start(self._wait_for_change(found.responder, found.version))

    async def close(self) -> None:
        await cancel_all(list(self._waiting))

    async def _wait_for_change(self, responder: Contact, version: int) -> None:
        request = peer_pb2.AwaitChangeRequest(version=version, seconds=round(IDLE_CALL_SECONDS))  # Pings reveal a dead node.
        with suppress(DsdError):
            while True:
                _, channel = await self._dialler.dial(responder)
                with channel as used, errors_of(f"the peer at {responder.address}"):
                    answer = await peer_stub(used).AwaitChange(request, timeout=IDLE_CALL_SECONDS + CALL_SECONDS)
                if answer.version != version:
                    return
                await asyncio.sleep(POLL_SECONDS)  # A node that answers at once must not keep the client busy.
