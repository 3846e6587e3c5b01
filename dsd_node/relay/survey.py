"""Measures the round trips to a few possible relays. A node chooses its relays before gossip has measured any."""

import asyncio
import math
import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

from dsd_core.errors import DsdError
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import PeerRecord, Role
from dsd_core.network.channels import settled
from dsd_core.network.rpc.stubs import peer_stub
from dsd_core.network.status import errors_of
from dsd_core.network.transport import Secure
from dsd_core.wire.records import MAX_RELAYS
from dsd_core.wire.v1 import peer_pb2

MAX_PINGED = 16
"""The relays that one survey pings. If a fifth of all relays are near, 97 of 100 surveys find one."""
PING_SECONDS = 1.0
"""The deadline of a ping with its handshakes, which take four round trips together. A slower relay is not near."""
PAUSE_SECONDS = 60.0
"""The least time between two surveys. A node that lacks a relay looks for one several times a second."""


class RelaySurvey:
    """Keeps the round-trip times that `ping` has measured. `ping` returns seconds, or raises DsdError."""

    def __init__(self, ping: Callable[[PeerRecord], Awaitable[float]]) -> None:
        self._ping = ping
        self._lock = asyncio.Lock()
        self._surveyed_at = -math.inf
        self.round_trips: dict[PeerId, float] = {}

    def forget(self) -> None:
        """Discard all measurements, since the machine may be in another place now."""
        self.round_trips, self._surveyed_at = {}, -math.inf

    async def refresh(self, relays: Sequence[PeerRecord]) -> None:
        """Ping some of `relays`, unless that was done lately or there is no choice. Wait for a survey that is under way."""
        async with self._lock:
            now = asyncio.get_running_loop().time()
            if len(relays) <= MAX_RELAYS or now - self._surveyed_at < PAUSE_SECONDS:
                return
            self._surveyed_at = now
            self.round_trips = {relay.peer: self.round_trips[relay.peer] for relay in relays if relay.peer in self.round_trips}
            shuffled = random.sample(relays, len(relays))
            dedicated_first = sorted(shuffled, key=lambda relay: not is_dedicated(relay))
            await asyncio.gather(*map(self._measure, dedicated_first[:MAX_PINGED]))

    async def _measure(self, relay: PeerRecord) -> None:
        with suppress(DsdError, TimeoutError):
            async with asyncio.timeout(PING_SECONDS):
                self.round_trips[relay.peer] = await self._ping(relay)


def is_dedicated(relay: PeerRecord) -> bool:
    return relay.role is Role.RELAY and not (relay.is_paused or relay.is_incompatible)


async def ping(transport: Secure, member: PeerRecord) -> float:
    """Return the seconds of one call to a member's first address, without the handshakes. Raises DsdError."""
    now, address = asyncio.get_running_loop().time, member.addresses[0]
    async with transport.channel(address, member.peer) as channel:
        with errors_of(f"the peer at {address}"):
            await settled(channel, PING_SECONDS)
            asked_at = now()
            await peer_stub(channel).DialBack(peer_pb2.DialBackRequest(), timeout=PING_SECONDS)  # Nothing is dialled.
            return now() - asked_at
