"""A node's Prometheus metrics. They contain counts and timings, never caller identities or text."""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Iterable, Sized
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, ProcessCollector, generate_latest, make_asgi_app
from prometheus_client.metrics_core import Metric

from dsd_core.address import Address
from dsd_core.local_state.totals import Totals
from dsd_core.membership.record import PeerRecord, State
from dsd_engine.weights.downloaded_bytes import DOWNLOADED
from dsd_node.limits.quotas import Quotas

log = logging.getLogger(__name__)

SECONDS = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
"""Upper bounds of the histograms' buckets, in seconds."""
GRACE_SECONDS = 1
"""The grace period for running scrapes at shutdown, in seconds."""
MAX_PENDING_TIMINGS = 64


@dataclass(slots=True)
class _Pending:
    """The events of recent frames. Updating their metrics one by one took a seventh of the event loop's time for a frame."""

    frames: int = 0
    computed_rows: int = 0
    stale_rows: int = 0
    sent_bytes: int = 0
    received_bytes: int = 0
    timings: list[tuple[float, float]] = field(default_factory=list)


class Metrics:
    """The metrics of one node, in their own registry. They persist when the node switches to other layers."""

    def __init__(self) -> None:
        self._registry = registry = CollectorRegistry()
        self._pending = _Pending()
        self.served_requests = self.computed_rows = self._sent_bytes = self._received_bytes = self._gossip_bytes = 0
        registry.register(self)  # first, so that a scrape applies the pending events before it reads the metrics
        ProcessCollector(registry=registry)
        self._frames = Counter("dsd_node_frames", "Frames scheduled, including stale ones.", registry=registry)
        self._computed = Counter("dsd_node_computed_nodes", "Tree tokens computed.", registry=registry)
        self._stale = Counter("dsd_node_stale_nodes", "Tree tokens pruned before their forward pass.", registry=registry)
        timing: dict[str, Any] = {"buckets": SECONDS, "registry": registry}
        self._waiting = Histogram("dsd_node_wait_seconds", "Queue time from a frame's arrival to its forward pass.", **timing)
        self._computing = Histogram("dsd_node_compute_seconds", "Duration of the forward pass of a frame.", **timing)
        self._drafting = Histogram("dsd_node_draft_seconds", "Latency of a draft request, including queue time.", **timing)
        self._failed = Counter("dsd_node_failed_calls", "Calls that ended in an error.", ["reason"], registry=registry)
        nbytes = Counter("dsd_node_bytes", "Message bytes, excluding framing and TLS.", ["direction"], registry=registry)
        self._sent, self._received = nbytes.labels("sent"), nbytes.labels("received")
        self._sessions = Gauge("dsd_node_sessions", "Sessions that are open.", registry=registry)
        self._reserved = Gauge("dsd_node_reserved_kv_bytes", "KV cache bytes allocated to open sessions.", registry=registry)
        self._free = Gauge("dsd_node_free_kv_bytes", "KV cache bytes that are free or evictable.", registry=registry)
        self._peers = Gauge("dsd_node_peers", "Members of the swarm, this one included.", ["state"], registry=registry)
        self._relayed_nodes = Gauge("dsd_node_relay_nodes", "Nodes registered with this relay.", registry=registry)
        self._relayed = Gauge("dsd_node_relay_connections", "Connections that this relay forwards.", registry=registry)
        self._relayed_bytes = Counter("dsd_node_relay_bytes", "Bytes that this relay has forwarded.", registry=registry)
        self._not_relayed = Counter("dsd_node_relay_refusals", "Connections not forwarded.", ["reason"], registry=registry)

    def watch_relay(self, nodes: Sized, connections: Sized) -> None:
        self._relayed_nodes.set_function(lambda: len(nodes))
        self._relayed.set_function(lambda: len(connections))

    def watch(self, quotas: Quotas, records: Callable[[], Iterable[PeerRecord]]) -> None:
        """Make the gauges read `quotas` and `records` at every scrape."""
        self._sessions.set_function(lambda: quotas.sessions)
        self._reserved.set_function(lambda: quotas.total_bytes - quotas.free_bytes)
        self._free.set_function(lambda: quotas.free_bytes)
        for state in State:
            self._peers.labels(state.value).set_function(partial(_count, records, state))

    def work(self) -> Totals:
        """Return what the node has done since it started, without the time."""
        return Totals(0, self.served_requests, self.computed_rows, self._sent_bytes)

    def traffic_bytes(self) -> int:
        """Return the bytes of messages and weights that the process has sent, received, relayed or downloaded."""
        return self._sent_bytes + self._received_bytes + self._gossip_bytes + DOWNLOADED.total

    def describe(self) -> list[Metric]:
        return []

    def collect(self) -> list[Metric]:
        """Apply the pending events to their metrics. As a collector, this object has no metrics of its own."""
        pending, self._pending = self._pending, _Pending()
        self._frames.inc(pending.frames)
        self._computed.inc(pending.computed_rows)
        self._stale.inc(pending.stale_rows)
        self._sent.inc(pending.sent_bytes)
        self._received.inc(pending.received_bytes)
        for waited_seconds, seconds in pending.timings:
            self._waiting.observe(waited_seconds)
            self._computing.observe(seconds)
        return []

    def exposition(self) -> bytes:
        """Return all metrics in the Prometheus text format."""
        return generate_latest(self._registry)

    @asynccontextmanager
    async def served(self, address: Address) -> AsyncIterator[str]:
        """Serve the metrics over HTTP and yield their URL. Raises AddressInUse if `address` is taken.

        The server runs in the node's event loop, so a scrape never sees a partial update.
        """
        from dsd_core.network.http_server import HttpServer, listening  # imported lazily: metrics are off by default

        with listening(address.host, address.port) as listeners:
            url = f"http://{Address(address.host, listeners[0].getsockname()[1])}/metrics"
            log.info("metrics for Prometheus at %s", url)
            server = HttpServer(make_asgi_app(self._registry), grace_seconds=GRACE_SECONDS)
            serving = asyncio.create_task(server.serve(listeners))
            try:
                yield url
            finally:
                server.should_exit = True
                await serving

    # -- events --------------------------------------------------------------------------------------------------------

    def on_scheduled(self, *, nodes: int, alive: int) -> None:
        """Count a scheduled frame of `nodes` tree tokens, of which `alive` were computed and the rest were stale."""
        self._pending.frames += 1
        self._pending.computed_rows += alive
        self.computed_rows += alive
        self._pending.stale_rows += nodes - alive

    def on_computed(self, *, waited_seconds: float, seconds: float) -> None:
        self._pending.timings.append((waited_seconds, seconds))
        if len(self._pending.timings) >= MAX_PENDING_TIMINGS:
            self.collect()

    def on_request(self) -> None:
        """Count a new session, or a further request in an open one."""
        self.served_requests += 1

    def on_drafted(self, seconds: float, tokens: int) -> None:
        self.computed_rows += tokens
        self._drafting.observe(seconds)

    def on_failed_call(self, reason: str) -> None:
        """Count a failed RPC. `reason` is a gRPC status name, which keeps the label's cardinality low."""
        self._failed.labels(reason).inc()

    def on_relayed(self, nbytes: int) -> None:
        self._relayed_bytes.inc(nbytes)
        self._received_bytes += nbytes
        self._sent_bytes += nbytes

    def on_relay_refusal(self, reason: str) -> None:
        self._not_relayed.labels(reason).inc()

    def on_gossip(self, nbytes: int) -> None:
        self._gossip_bytes += nbytes

    def on_received(self, nbytes: int) -> None:
        self._pending.received_bytes += nbytes
        self._received_bytes += nbytes

    def on_sent(self, nbytes: int) -> None:
        self._pending.sent_bytes += nbytes
        self._sent_bytes += nbytes


def _count(records: Callable[[], Iterable[PeerRecord]], state: State) -> int:
    return sum(record.state is state for record in records())
