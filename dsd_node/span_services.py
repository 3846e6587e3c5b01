"""Turns a loaded span into gRPC services: calibration, the KV cache budget, and registration with the running server."""

import asyncio
import gc
from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass

from grpc_health.v1 import health_pb2_grpc

from dsd_core.membership.record import Role
from dsd_core.network.transport import Secure, Transport
from dsd_core.system.tasks import cancel_all
from dsd_core.wire.activations import Activations
from dsd_core.wire.v1 import drafter_pb2_grpc, stage_pb2_grpc
from dsd_engine.model.interface import Span
from dsd_engine.model.platform_info import describe_platform
from dsd_node.kv_capacity import require_usable_kv_cache, warn_of_short_context
from dsd_node.limits.kv_budget import KvBudget
from dsd_node.limits.quotas import Quotas
from dsd_node.metrics import Metrics
from dsd_node.node_config import NodeConfig
from dsd_node.placement.serving_plan import ServingPlan
from dsd_node.rpc.drafter import DraftService
from dsd_node.rpc.health import HealthService
from dsd_node.rpc.late_services import LateServices
from dsd_node.rpc.stage import StageService, kv_budget_bytes
from dsd_node.stage.calibration import calibrate
from dsd_node.stage.disk.cache import DiskPrefixCache
from dsd_node.stage.known_chats import KnownChats
from dsd_node.stage.scheduler import Scheduler


@dataclass(frozen=True, slots=True)
class Loaded:
    """The plan, scheduler and services of a loaded span."""

    plan: ServingPlan
    scheduler: Scheduler
    service: StageService
    health: HealthService


@dataclass(frozen=True, slots=True)
class SpanServices:
    """The parts of a node that outlive its spans."""

    config: NodeConfig
    transport: Transport
    quotas: Quotas
    metrics: Metrics
    late: LateServices
    chats: KnownChats
    activations: Callable[[], Activations | None]
    is_reachable: Callable[[], bool]

    async def start(self, plan: ServingPlan, span: Span, cleanup: AsyncExitStack) -> Loaded:
        """Calibrate the loaded span, assign the remaining memory to the KV cache, and register the gRPC services."""
        scheduler = Scheduler(span, plan.runtime.device)
        cleanup.callback(scheduler.close)
        await scheduler.canary()  # The first pass pages the weights in, so it says little about speed.
        await calibrate(scheduler)
        self._grant_kv_cache(plan, span)
        transport = self.transport.for_stage() if isinstance(self.transport, Secure) else self.transport
        platform = await asyncio.to_thread(describe_platform, plan.runtime)
        disk = await self._open_disk_cache(plan, scheduler)
        service = StageService(
            source=plan.source,
            scheduler=scheduler,
            transport=transport,
            quotas=self.quotas,
            metrics=self.metrics,
            keep_seconds=self.config.keep_seconds,
            activations=self.activations,
            is_deterministic=self.config.deterministic,
            platform=platform,
            disk=disk,
            chats=self.chats,
        )
        cleanup.push_async_callback(service.close)
        health = HealthService(scheduler, self.is_reachable)
        cleanup.push_async_callback(health.drain)
        if self.config.role is Role.DRAFTER:
            parts = plan.source, scheduler, transport, self.quotas, self.metrics
            drafts = await asyncio.to_thread(DraftService, *parts, keep_seconds=self.config.keep_seconds, chats=self.chats)
            cleanup.push_async_callback(cancel_all, [asyncio.create_task(drafts.expire_prefixes())])
            drafter_pb2_grpc.add_DraftServiceServicer_to_server(drafts, self.late)  # type: ignore[arg-type]
        else:
            # LateServices implements the two server methods that this calls.
            stage_pb2_grpc.add_StageServiceServicer_to_server(service, self.late)  # type: ignore[arg-type]
        health_pb2_grpc.add_HealthServicer_to_server(health.servicer, self.late)
        cleanup.callback(scheduler.interrupt_when_stalled)  # It runs before the steps that wait for the backend.
        gc.freeze()  # these objects are long-lived, so scanning them would only add GC pauses
        return Loaded(plan, scheduler, service, health)

    async def _open_disk_cache(self, plan: ServingPlan, scheduler: Scheduler) -> DiskPrefixCache | None:
        config = self.config
        nbytes = config.prefix_cache_disk_bytes if config.keep_seconds and config.role is Role.TARGET else 0
        return await DiskPrefixCache.open(scheduler, plan.source, config.data_dir, nbytes)

    def _grant_kv_cache(self, plan: ServingPlan, span: Span) -> None:
        """Budget the memory that the weights leave. Raises OutOfCapacity if no request could use it."""
        config, max_positions = self.config, plan.source.shape.max_positions
        total = plan.kv_budget(span, kv_budget_bytes(span, plan.source), config.memory)
        budget = KvBudget(total, config.peer_share, plan.request_bytes(span, total))
        require_usable_kv_cache(span, budget, max_positions, config)
        if config.role is Role.TARGET:
            warn_of_short_context(span, budget, max_positions, config, is_private=self.quotas.is_private)
        self.quotas.grant(budget.total, budget.request_bytes)
