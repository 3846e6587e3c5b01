"""Measures the bandwidth from this stage to the stages that may follow it, by timing padded Describe calls.

Frames cannot be timed instead: a write ends when the kernel has buffered it, and a busy receiver looks like a slow link.
"""

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial

import grpc.aio

from dsd_core.errors import DsdError
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import ModelIdentity, PeerRecord, Role, State, is_same_model
from dsd_core.network.paths import Paths, advertised_paths
from dsd_core.network.shared_channels import SharedChannels
from dsd_core.network.status import errors_of
from dsd_core.network.stubs import stage_stub
from dsd_core.network.transport import Transport
from dsd_core.wire import VERSIONS
from dsd_core.wire.bandwidth import MAX_LINKS
from dsd_core.wire.v1 import stage_pb2

log = logging.getLogger(__name__)

PROBE_BYTES = (16 << 10, 64 << 10, 256 << 10, 1 << 20)
MIN_PROBE_SECONDS = 0.1
"""Probes grow until one takes this much longer than an empty call, and at least one round trip longer."""
CALL_SECONDS = 10.0
POLL_SECONDS = 1.0
"""The interval between checks for a link that is due. One link is measured at a time, since they share the uplink."""
USED_REFRESH_SECONDS, REFRESH_SECONDS = 300.0, 3600.0
"""The interval between measurements of a link that has carried a session since the last one, and of any other link."""
MAX_BUSY_SECONDS = 60.0
"""How long the first measurement of a link waits for the stage to be idle. Later ones wait without a limit."""


@dataclass(slots=True)
class _Link:
    paths: Paths
    known_since: float
    used_at: float = -math.inf
    probed_at: float = -math.inf
    bandwidth: float | None = None

    def is_due(self, now: float, *, is_idle: bool) -> bool:
        if not is_idle and (self.bandwidth is not None or now - self.known_since < MAX_BUSY_SECONDS):
            return False
        is_wanted = self.used_at > self.probed_at or self.bandwidth is None
        return now - self.probed_at >= (USED_REFRESH_SECONDS if is_wanted else REFRESH_SECONDS)


class BandwidthMeter:
    """Keeps the bandwidth of up to MAX_LINKS outgoing links current while `run` is active."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._links: dict[PeerId, _Link] = {}

    @property
    def bandwidths(self) -> dict[PeerId, float]:
        """The measured bytes per second to each peer."""
        return {peer: link.bandwidth for peer, link in self._links.items() if link.bandwidth is not None}

    def on_session(self, paths: Paths, peer: PeerId) -> None:
        """Note a session's downstream stage. It may take the place of a link that has not been probed or used lately."""
        now = time.monotonic()
        if peer not in self._links and len(self._links) >= MAX_LINKS:
            active_at, oldest = min((max(link.used_at, link.probed_at), other) for other, link in self._links.items())
            if now - active_at < USED_REFRESH_SECONDS:
                return  # Callers name the peers, and must not be able to keep the uplink busy with probes.
            del self._links[oldest]
        self._links.setdefault(peer, _Link(paths, now)).used_at = now

    async def run(self, successors: Callable[[], Mapping[PeerId, Paths]], is_idle: Callable[[], bool]) -> None:
        """Measure the links of sessions, and those to the swarm's `successors` of this stage, until cancelled."""
        while True:
            await asyncio.sleep(POLL_SECONDS)
            now = time.monotonic()
            self._follow(successors(), now)
            if due := [(peer, link) for peer, link in self._links.items() if link.is_due(now, is_idle=is_idle())]:
                await self._probe(*due[0])

    def _follow(self, successors: Mapping[PeerId, Paths], now: float) -> None:
        for peer, link in list(self._links.items()):
            if peer not in successors and now - max(link.used_at, link.probed_at) > USED_REFRESH_SECONDS:
                del self._links[peer]
        for peer, paths in successors.items():
            if peer in self._links or len(self._links) < MAX_LINKS:
                link = self._links.setdefault(peer, _Link(paths, now))
                if link.paths != paths:  # Another path, such as a direct one in place of a relay.
                    link.paths, link.used_at = paths, now

    async def _probe(self, peer: PeerId, link: _Link) -> None:
        link.probed_at = time.monotonic()
        try:
            link.bandwidth = await measure_bandwidth(self._transport, link.paths, peer)
        except DsdError as error:
            log.debug("cannot measure the bandwidth to %s: %s", peer, error)
        else:
            log.debug("the link to %s carries %.1f Mbit/s", peer, link.bandwidth * 8e-6)


def successors_of(layers: range, model: ModelIdentity, records: Iterable[PeerRecord]) -> dict[PeerId, Paths]:
    """Return the paths to the serving stages that continue where `layers` end."""
    return {
        record.peer: advertised_paths(record)
        for record in records
        if (record.role, record.state, record.holding.span.start) == (Role.TARGET, State.SERVING, layers.stop)
        and is_same_model(record.holding, model)
    }


async def measure_bandwidth(transport: Transport, paths: Paths, peer: PeerId) -> float:
    """Return the bytes per second to a stage. A new connection is used, so that no frame queues behind a probe."""
    channels = SharedChannels(transport)
    try:
        with await channels.shortest(paths, peer) as channel, errors_of(f"the stage at {paths[0]}"):
            return await estimate_bandwidth(partial(_time_call, channel))
    finally:
        await channels.close()


async def _time_call(channel: grpc.aio.Channel, nbytes: int) -> float:
    request = stage_pb2.DescribeRequest(
        protocol_version=VERSIONS.newest, oldest_protocol_version=VERSIONS.oldest, padding=bytes(nbytes)
    )
    began = time.perf_counter()
    await stage_stub(channel).Describe(request, timeout=CALL_SECONDS)
    return time.perf_counter() - began


async def estimate_bandwidth(time_call: Callable[[int], Awaitable[float]]) -> float:
    """Estimate bytes per second from the round trips of growing requests."""
    round_trip = min([await time_call(0) for _ in range(3)])
    for nbytes in PROBE_BYTES:
        # The first call of each size also has to open TCP's congestion window.
        seconds = min([await time_call(nbytes) for _ in range(2)]) - round_trip
        if seconds >= max(MIN_PROBE_SECONDS, round_trip):
            break
    return nbytes / max(seconds, 1e-4)
