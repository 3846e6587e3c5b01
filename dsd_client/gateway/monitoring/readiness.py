"""The readiness probe, which asks the stages for their health."""

import asyncio
import math

from dsd_client.gateway.gateway import Gateway
from dsd_client.swarm.client import SwarmClient
from dsd_core.errors import DsdError, Refused, TimedOut
from dsd_core.system.event_loop import loop_time

FRESH_SECONDS = 5.0
"""Seconds for which the result of a readiness probe is cached."""
PROBE_SECONDS = 15.0
"""Timeout of a probe, in seconds. A shorter one would report a busy swarm as not ready."""
REFUSAL_SECONDS, RETRY_SECONDS = 3.0, 0.25
"""How long a stage may refuse before the swarm is not ready, and how often it is asked. It does so for a moment while it
unloads for lack of requests, and between the reload and its first health check."""


class Readiness:
    """Tracks whether the swarm can generate tokens.

    Recent output counts as proof. Otherwise the stages are asked, and the result is cached briefly.
    """

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._metrics = gateway.metrics
        self._probing = asyncio.Lock()
        self._probed_at = -math.inf
        self._failure: DsdError | None = None

    async def check(self) -> None:
        """Probe the swarm if necessary, and raise the DsdError that prevents it from generating, if any."""
        client = self._gateway.client  # NotReady is never cached
        async with self._probing:
            if self._metrics.last_token_at is None and loop_time() >= self._probed_at + FRESH_SECONDS:
                await self._probe(client)
        if self._failure is not None and self._metrics.last_token_at is None:
            raise self._failure

    async def _probe(self, client: SwarmClient) -> None:
        try:
            async with asyncio.timeout(PROBE_SECONDS):
                await _require_healthy_soon(client)
            self._failure = None
        except DsdError as error:
            self._failure = error
        except TimeoutError:
            self._failure = TimedOut(f"the swarm did not answer in {PROBE_SECONDS:.0f} s", "it may be overloaded")
        self._probed_at = loop_time()


async def _require_healthy_soon(client: SwarmClient) -> None:
    deadline = loop_time() + REFUSAL_SECONDS
    while True:
        try:
            return await client.require_healthy()
        except Refused:
            if loop_time() >= deadline:
                raise
        await asyncio.sleep(RETRY_SECONDS)
