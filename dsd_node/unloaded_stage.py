"""The services of a node that has unloaded its span for lack of requests."""

import asyncio
import math
import time
from typing import Any

import grpc
from grpc_health.v1 import health_pb2_grpc
from grpc_health.v1._async import HealthServicer
from grpc_health.v1.health_pb2 import HealthCheckResponse

from dsd_core.errors import Code, ErrorText, Refused
from dsd_core.network.cpu_tag import cpu_tag, gpu_tags
from dsd_core.network.status import LOADING
from dsd_core.network.transport import Transport
from dsd_core.wire.v1 import stage_pb2
from dsd_engine.model.interface import tokens_within
from dsd_node.kv_capacity import context_length
from dsd_node.limits.quotas import Quotas
from dsd_node.rpc.health import SERVICES
from dsd_node.rpc.late_services import STAGE_SERVICE, LateServices
from dsd_node.rpc.stage import Context
from dsd_node.span_services import Loaded

_TRY_AGAIN = ErrorText(f"{LOADING}, which it had unloaded while idle", "try again in a moment")
REFUSAL_SECONDS = 2.0
"""How long sessions are refused after a failed wake. Clients that wait ask several times a second, so each learns the cause."""


class UnloadedStage:
    """Describes the span as it was, so that clients still choose this node, and neither `status` nor a health check wakes it.

    A session gets the refusal of a loading node, after which clients wait and try again.
    """

    def __init__(self, loaded: Loaded, transport: Transport, quotas: Quotas, load_seconds: float) -> None:
        """Keep nothing of `loaded` that refers to its span."""
        span, budget = loaded.scheduler.span, quotas.budget
        self.is_wanted = asyncio.Event()
        """The event that the first request for a session sets."""
        self._transport = transport
        self._quotas = quotas
        self._description = loaded.service.describe(transport.peer_id)
        self._description.load.CopyFrom(stage_pb2.Load(free_tokens=tokens_within(span, budget.total)))  # No session lasts.
        self._description.wake_millis = round(1000 * load_seconds)
        self._context_tokens = {stranger: context_length(span, budget, stranger=stranger) for stranger in (False, True)}
        self._device = loaded.scheduler.device
        self._uses_cpu = loaded.scheduler.uses_cpu
        self.refusal = ""
        """Why the last wake has failed. After `add_to`, the requests that waited for it get this, and later ones wake again."""
        self._added_at = -math.inf

    async def add_to(self, late: LateServices) -> None:
        """Register the calls that start a session. `late` refuses the others like a loading node."""
        self.is_wanted.clear()
        self._added_at = time.monotonic()
        methods: dict[str, grpc.RpcMethodHandler[Any, Any]] = {
            "Describe": grpc.unary_unary_rpc_method_handler(
                self._describe, stage_pb2.DescribeRequest.FromString, stage_pb2.DescribeResponse.SerializeToString
            ),
            "QueueSession": grpc.unary_unary_rpc_method_handler(self._wake),
            "OpenSession": grpc.unary_unary_rpc_method_handler(self._wake),
        }
        health = HealthServicer()
        for service in SERVICES:
            await health.set(service, HealthCheckResponse.SERVING)
        late.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(STAGE_SERVICE.strip("/"), methods)])
        health_pb2_grpc.add_HealthServicer_to_server(health, late)

    async def _describe(self, request: stage_pb2.DescribeRequest, context: Context) -> stage_pb2.DescribeResponse:
        if self.is_wanted.is_set():
            raise Refused(_TRY_AGAIN, code=Code.WAKING)
        description = stage_pb2.DescribeResponse()
        description.CopyFrom(self._description)
        description.max_session_tokens = self._context_tokens[self._quotas.is_stranger(self._transport.caller(context))]
        description.cpu_tag = cpu_tag(request.cpu_salt) if self._uses_cpu else b""
        description.gpu_tags[:] = gpu_tags(request.cpu_salt, self._device)
        return description

    async def _wake(self, request: bytes, context: Context) -> None:
        if self.refusal and time.monotonic() < self._added_at + REFUSAL_SECONDS:
            raise Refused(self.refusal)  # Clients would take OutOfCapacity for a limit of the context, and remember it.
        self.is_wanted.set()
        raise Refused(_TRY_AGAIN, code=Code.WAKING)
