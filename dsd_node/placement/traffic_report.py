"""Keeps the traffic figures in a node's record current: the cost of its links, the worth of its cache, and its user."""

import asyncio
import math
from collections.abc import Callable
from contextlib import suppress
from ipaddress import ip_address
from statistics import median

from dsd_core.activations.choice import HOPS_PER_BIT, LAN_ROUND_TRIP, likely_bandwidth, link_row_bytes
from dsd_core.membership.ids import PeerId, handle_of
from dsd_core.membership.record import Role, is_same_model
from dsd_core.membership.traffic import Traffic
from dsd_core.network.links.paths import Paths, advertised_paths
from dsd_core.network.relaying.origins import ConnectionOrigin
from dsd_core.network.transport import Secure
from dsd_core.planning.memory.layout import PASS_ROWS
from dsd_core.system.tasks import cancel_all, first_of
from dsd_engine.model.shape import ModelShape
from dsd_node.membership.gossip import Gossiper
from dsd_node.node_config import NodeConfig
from dsd_node.placement.distant_links import DistantLink, DistantLinks
from dsd_node.placement.layer_choice import LayerChoice
from dsd_node.placement.local_use import LocalUse
from dsd_node.rpc.stage import StageService
from dsd_node.stage.bandwidth import BandwidthMeter, successors_of
from dsd_node.stage.scheduler import Scheduler

SURVEY_ROUNDS = 15.0
"""The longest that a node with distant peers puts off its first claim, in order to measure its links. Changing the order of the
stages later would cost downloads."""
MIN_ROW_SECONDS = 1e-6


class TrafficReport:
    """Measures one node's links from its arrival on, also those that no pipeline uses. Use `close` when the node stops."""

    def __init__(self, config: NodeConfig, transport: Secure, gossiper: Gossiper, choice: LayerChoice) -> None:
        self.use = LocalUse(config.data_dir)
        self._is_placed = config.layers is None
        self._transport = transport
        self._gossiper = gossiper
        self._choice = choice
        self._links = DistantLinks(handle_of(transport.peer_id))
        self._used_at = -math.inf
        self._while_loading: list[asyncio.Task[None]] = []

    def on_session(self, origin: ConnectionOrigin) -> None:
        """Note where a new session comes from."""
        host = ip_address(origin.host.partition("%")[0]) if not origin.relay else None
        records = (record for record in self._choice.all_records if record.peer == self._choice.peer)
        is_own = any(address.host == origin.host for record in records for address in record.addresses)
        self._used_at = asyncio.get_running_loop().time()
        if host and (is_own or host.is_loopback or any(host in each.interface.network for each in self._transport.links.own)):
            self.use.count_session()

    def quiet_rounds(self) -> float:
        """Return the gossip rounds since this node last worked for a request."""
        return (asyncio.get_running_loop().time() - self._used_at) / self._choice.round_seconds

    def begin(self, shape: ModelShape) -> None:
        """Measure and report in the background, until the node serves."""
        meter = BandwidthMeter(self._transport.for_stage())

        def update() -> None:
            self._observe(shape, meter)
            self._choice.report(self._traffic(shape, shape.hidden_size))

        async def run() -> None:
            await first_of(meter.run(self._paths, lambda: True), self._repeat(update))

        update()
        for earlier in self._while_loading:  # The node has failed to start, and tries again.
            earlier.cancel()
        self._while_loading.append(asyncio.create_task(run()))

    async def wait_for_survey(self) -> None:
        """Return once a split can be planned with the links' figures. On a LAN that is at once."""
        with suppress(TimeoutError):
            async with asyncio.timeout(SURVEY_ROUNDS * self._choice.round_seconds):
                while self._links.is_unsurveyed:  # noqa: ASYNC110 - it changes once per round
                    await asyncio.sleep(self._choice.round_seconds / 4)

    async def while_serving(self, shape: ModelShape, scheduler: Scheduler, service: StageService) -> None:
        """Measure with the stage's own meter, so that probes never share the uplink, until cancelled."""
        await self.close()
        span = scheduler.span

        def update() -> None:
            if not service.sessions.is_idle():
                self._used_at = asyncio.get_running_loop().time()
            curve = scheduler.costs.curve()
            row_seconds = curve.seconds(PASS_ROWS) / PASS_ROWS if curve else 0.0
            self._observe(shape, service.links)
            cached_tokens = service.sessions.allocator.cached_tokens
            self._choice.report(self._traffic(shape, span.hidden_size, row_seconds, cached_tokens, sends=not span.ends))

        def peers() -> dict[PeerId, Paths]:
            return successors_of(span.layers, shape, self._choice.all_records) | self._paths()

        await first_of(service.links.run(peers, service.sessions.is_idle), self._repeat(update))

    async def close(self) -> None:
        await cancel_all(self._while_loading)

    async def _repeat(self, update: Callable[[], None]) -> None:
        while True:
            await asyncio.sleep(self._choice.round_seconds)
            update()

    def _paths(self) -> dict[PeerId, Paths]:
        """Return the ways to the distant members, unless no node's layers depend on these links."""
        records = [link.record for link in self._links.nearest]
        is_planned = self._is_placed or any(record.placement.reach for record in records)
        return {record.peer: advertised_paths(record) for record in records if is_planned}

    def _observe(self, shape: ModelShape, meter: BandwidthMeter) -> None:
        others = (record for record in self._choice.known_records if record.peer != self._choice.peer)
        members = (record for record in others if record.role is Role.TARGET and is_same_model(record.holding, shape))
        now = asyncio.get_running_loop().time() / self._choice.round_seconds
        gossiper = self._gossiper
        self._links.observe(
            members, gossiper.links.adapters, gossiper.round_trips, meter.bandwidths, now, is_calm=gossiper.is_calm
        )

    def _traffic(
        self, shape: ModelShape, width: int, compute_seconds: float = 0.0, cached_tokens: int = 0, *, sends: bool = False
    ) -> Traffic:
        """`compute_seconds` is the span's time for one row of a prefill. Without it, links count with their coarsest format."""
        links = self._links.nearest
        measured = [link.bandwidth for link in links if link.bandwidth]
        usual_bandwidth, hops = median(measured) if measured else None, min(max(1, len(links)), HOPS_PER_BIT)

        def row_seconds(link: DistantLink | None) -> float:
            bandwidth, settings = (link and link.bandwidth) or usual_bandwidth, [self._gossiper.activations() or ""]
            if link:  # The more precise end decides.
                settings.append(link.record.holding.activations)
            figures = width, shape.quantisation, bandwidth, LAN_ROUND_TRIP, compute_seconds if measured else 0.0, hops
            nbytes = max(link_row_bytes(*figures, setting) for setting in settings)
            return max(MIN_ROW_SECONDS, nbytes / likely_bandwidth(bandwidth, LAN_ROUND_TRIP))

        rows, usual = {link.record.handle: row_seconds(link) for link in links}, row_seconds(None)
        cache_seconds = cached_tokens * max(compute_seconds, usual if sends and links else 0.0)
        # A power of two changes seldom, and tells peers little about the conversations.
        rounded = 2.0 ** round(math.log2(cache_seconds)) if cache_seconds >= 1 else 0.0
        return Traffic(dict(sorted(rows.items())), usual, rounded, self.use.has_user)
