"""Measures the bandwidth from this stage to the stages that may follow it.

A long link is filled with padding over the connections that its frames would use, and frames that fill it keep that figure
current. A LAN has one connection and no acknowledgements, so padded Describe calls are timed.
Until a distant link has been measured, its format is chosen for a modest home uplink (dsd_core/activations/choice.py).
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
from dsd_core.network.links.paths import Paths, advertised_paths
from dsd_core.network.rpc.shared_channels import SharedChannels
from dsd_core.network.rpc.stubs import stage_stub
from dsd_core.network.status import errors_of
from dsd_core.network.transport import Transport
from dsd_core.system.tasks import first_of
from dsd_core.wire.bandwidth import MAX_LINKS
from dsd_core.wire.versions import describe_request
from dsd_node.uplink.links import Uplink

log = logging.getLogger(__name__)

PROBE_BYTES = (16 << 10, 64 << 10, 256 << 10, 1 << 20)
MIN_PROBE_SECONDS = 0.1
"""Probes grow until one takes this much longer than an empty call, and at least one round trip longer."""
CALL_SECONDS = 10.0
POLL_SECONDS = 0.25
"""The interval between checks for a link that is due. One link is measured at a time, since they share the uplink."""
USED_REFRESH_SECONDS, REFRESH_SECONDS = 300.0, 3600.0
"""The interval between measurements of a link that has carried a session since the last one, and of any other link.
A stage without sessions repeats none, since each takes megabytes."""
FALLEN_SHARE, FALLEN_REFRESH_SECONDS = 0.5, 15.0
"""The interval once frames have shown less than this share of the last measurement. The cause may have been a busy processor,
and the smaller frames that follow may never fill the link again to correct the figure."""
NEW_LINK_SECONDS, NEW_REFRESH_SECONDS = 60.0, 25.0
"""How long a link is new, and the interval at which a failure or another path then repeats its measurement without a request.
A peer that has just started is still finding its relays and its layers."""
RETRY_SECONDS = 5.0
"""The pause after a measurement that has given way to a request."""
MAX_BUSY_SECONDS = 60.0
"""How long the first measurement of a link waits for the stage to be idle. Later ones wait without a limit."""


@dataclass(slots=True)
class _Link:
    paths: Paths
    known_since: float
    used_at: float = -math.inf
    probed_at: float = -math.inf
    interrupted_at: float = -math.inf
    rerouted_at: float = -math.inf
    bandwidth: float | None = None

    def is_due(self, now: float, current: float | None, *, is_idle: bool, busy_at: float) -> bool:
        """Return whether to probe. `current` is the bytes per second that the link last showed, in a probe or with frames."""
        if not is_idle and (self.bandwidth is not None or now - self.known_since < MAX_BUSY_SECONDS):
            return False
        if now - self.interrupted_at < RETRY_SECONDS:
            return False
        if current and self.bandwidth and current < FALLEN_SHARE * self.bandwidth and self.used_at > self.probed_at:
            return now - self.probed_at >= FALLEN_REFRESH_SECONDS
        is_unknown = self.bandwidth is None or self.rerouted_at > self.probed_at
        if is_unknown and (now - self.known_since < NEW_LINK_SECONDS or self.probed_at == -math.inf):
            return now - self.probed_at >= NEW_REFRESH_SECONDS
        if self.used_at > self.probed_at or (is_unknown and busy_at > self.probed_at):
            return now - self.probed_at >= USED_REFRESH_SECONDS
        return busy_at > self.probed_at and now - self.probed_at >= REFRESH_SECONDS


class BandwidthMeter:
    """Keeps the bandwidth of up to MAX_LINKS outgoing links current while `run` is active."""

    def __init__(self, transport: Transport, uplink: Uplink | None = None) -> None:
        """Create a meter. Without the `uplink` that carries the stage's frames, it measures single connections."""
        self._transport = transport
        self._uplink = uplink
        self._links: dict[PeerId, _Link] = {}

    @property
    def bandwidths(self) -> dict[PeerId, float]:
        """The measured bytes per second to each peer."""
        live = {peer: self._uplink.bandwidth(peer) for peer in self._links} if self._uplink else {}
        return {peer: rate for peer, link in self._links.items() if (rate := live.get(peer) or link.bandwidth)}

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
        busy_at = -math.inf
        while True:
            await asyncio.sleep(POLL_SECONDS)
            now = time.monotonic()
            self._follow(successors(), now)
            rates, idle = self.bandwidths, is_idle()
            busy_at = busy_at if idle else now
            for peer, link in self._links.items():
                if link.is_due(now, rates.get(peer), is_idle=idle, busy_at=busy_at):
                    await self._probe(peer, link, is_idle)
                    break

    def _follow(self, successors: Mapping[PeerId, Paths], now: float) -> None:
        for peer, link in list(self._links.items()):
            if peer not in successors and now - max(link.used_at, link.probed_at) > USED_REFRESH_SECONDS:
                del self._links[peer]
        for peer, paths in successors.items():
            if peer in self._links or len(self._links) < MAX_LINKS:
                link = self._links.setdefault(peer, _Link(paths, now))
                if link.paths != paths:  # Another path, such as a direct one in place of a relay.
                    link.paths, link.rerouted_at = paths, now

    async def _probe(self, peer: PeerId, link: _Link, is_idle: Callable[[], bool]) -> None:
        """Measure a link. On an idle stage, give way to a request, which would be slowed and would spoil the figure."""
        began, measuring = time.monotonic(), self._measure(link.paths, peer)
        try:
            bandwidth = await (first_of(measuring, _until_busy(is_idle)) if is_idle() else measuring)
        except DsdError as error:
            link.probed_at = began
            log.debug("cannot measure the bandwidth to %s: %s", peer, error)
            return
        if bandwidth is None:
            link.interrupted_at = time.monotonic()
            return
        link.probed_at, link.bandwidth = began, bandwidth
        log.debug("the link to %s carries %.1f Mbit/s", peer, bandwidth * 8e-6)

    async def _measure(self, paths: Paths, peer: PeerId) -> float | None:
        striped = await self._uplink.probe(paths, peer) if self._uplink else None
        return striped or await measure_bandwidth(self._transport, paths, peer)


async def _until_busy(is_idle: Callable[[], bool]) -> None:
    while is_idle():  # noqa: ASYNC110
        await asyncio.sleep(POLL_SECONDS / 5)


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
        with await channels.shortest(paths, peer, is_patient=True) as channel, errors_of(f"the stage at {paths[0]}"):
            return await estimate_bandwidth(partial(_time_call, channel))
    finally:
        await channels.close()


async def _time_call(channel: grpc.aio.Channel, nbytes: int) -> float:
    request = describe_request(padding=bytes(nbytes))
    began = time.perf_counter()
    await stage_stub(channel).Describe(request, timeout=CALL_SECONDS)
    return time.perf_counter() - began


async def estimate_bandwidth(time_call: Callable[[int], Awaitable[float]]) -> float:
    """Estimate bytes per second from the round trips of growing requests."""
    round_trip = min([await time_call(1) for _ in range(3)])  # A loading node answers only padded calls.
    for nbytes in PROBE_BYTES:
        # The first call of each size also has to open TCP's congestion window.
        seconds = min([await time_call(nbytes) for _ in range(2)]) - round_trip
        if seconds >= max(MIN_PROBE_SECONDS, round_trip):
            break
    return (nbytes - 1) / max(seconds, 1e-4)
