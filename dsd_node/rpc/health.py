"""The standard gRPC health service, which reports whether this node can serve requests."""

import asyncio
import logging
from collections.abc import Callable

from grpc_health.v1._async import HealthServicer
from grpc_health.v1.health_pb2 import HealthCheckResponse

from dsd_node.stage.scheduler import Scheduler

log = logging.getLogger(__name__)

SERVICES = ("", "dsd.v1.StageService")
CANARY_SECONDS = 30.0
"""Seconds between canary passes, which run one token through the span. One is skipped if a frame ran in half that time.

A hang so shows within 55 s, before a client asks why its queue has stood still for a minute.
"""
CANARY_TIMEOUT_SECONDS = 10.0
"""Seconds that a canary pass may take, including queue time, before the node reports NOT_SERVING."""
CANARY_RETRY_SECONDS = 1.0
"""Seconds before a failed canary pass is retried. A crashed backend restarts on its next use, so it may recover quickly."""


class HealthService:
    """Reports SERVING while canary passes succeed. An open socket alone does not prove that the compute thread works."""

    def __init__(self, scheduler: Scheduler, is_reachable: Callable[[], bool] = lambda: True) -> None:
        self.servicer = HealthServicer()
        self._scheduler = scheduler
        self._is_reachable = is_reachable

    async def watch(self, *, every: float = CANARY_SECONDS, limit: float = CANARY_TIMEOUT_SECONDS) -> None:
        """Run a canary pass every `every` seconds and update the health status, until cancelled."""
        await self._set_status(HealthCheckResponse.NOT_SERVING)  # gRPC's servicer defaults to SERVING
        while True:
            # A forward pass cannot be cancelled, so a late canary must finish before the next one starts.
            canary = asyncio.create_task(self._scheduler.canary(unless_within=every / 2))
            try:
                await asyncio.wait([canary], timeout=limit)
                is_serving = _passed(canary) and self._is_reachable()
                await self._set_status(HealthCheckResponse.SERVING if is_serving else HealthCheckResponse.NOT_SERVING)
                await asyncio.wait([canary])
                has_passed = canary.exception() is None and is_serving
            finally:
                canary.cancel()
            await asyncio.sleep(every if has_passed else min(every, CANARY_RETRY_SECONDS))

    async def drain(self) -> None:
        """Report NOT_SERVING from now on."""
        await self.servicer.enter_graceful_shutdown()

    async def _set_status(self, status: "HealthCheckResponse.ServingStatus.ValueType") -> None:
        for service in SERVICES:
            await self.servicer.set(service, status)


def _passed(canary: "asyncio.Task[None]") -> bool:
    if not canary.done():
        log.error("the health check's forward pass timed out; new sessions should go elsewhere")
        return False
    if error := canary.exception():
        log.error("the health check's forward pass failed: %s", error)
    return error is None
