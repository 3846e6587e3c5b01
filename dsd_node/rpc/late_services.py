"""Registration of gRPC services on a running server, once the node has loaded its layers."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import grpc
import grpc.aio

from dsd_core.errors import Code, Refused
from dsd_core.network.status import LOADING
from dsd_core.wire.v1 import stage_pb2

STAGE_SERVICE = "/dsd.v1.StageService/"
DRAFT_SERVICE = "/dsd.v1.DraftService/"
HEALTH_SERVICE = "/grpc.health.v1.Health/"
_STARTING_CALLS = (f"{STAGE_SERVICE}Describe", f"{STAGE_SERVICE}OpenSession")


class LateServices(grpc.GenericRpcHandler):
    """An RPC handler that accepts new services after the server has started, which a gRPC server itself does not.

    Calls to an `awaited` service are refused with a "loading" error until that service is added.
    """

    def __init__(self, *awaited: str, is_moving: Callable[[], bool] = lambda: False) -> None:
        self._awaited = awaited
        self._handlers: list[grpc.GenericRpcHandler] = []
        self._is_moving = is_moving
        """No session can start while the node moves. Clients take the refusal for that of a loading node, and wait."""
        self.is_outdated: Callable[[], bool] = lambda: False
        """Whether the loaded weights may have been replaced elsewhere in the pipeline. It has the same effect."""
        self.is_paused = False
        """Whether the awaited services are refused as by a dedicated relay, for which clients do not wait."""

    def remove_awaited(self) -> None:
        """Remove the awaited services, so that others can take their place."""
        self._handlers = [
            handler
            for handler in self._handlers
            if not (isinstance(handler, grpc.ServiceRpcHandler) and f"/{handler.service_name()}/" in self._awaited)
        ]

    def add_generic_rpc_handlers(self, generic_rpc_handlers: Sequence[grpc.GenericRpcHandler]) -> None:
        self._handlers += generic_rpc_handlers

    def add_registered_method_handlers(self, service_name: str, method_handlers: Mapping[str, Any]) -> None:
        """Ignore this duplicate registration by generated code, which is only usable before a server starts."""

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> "grpc.RpcMethodHandler[Any, Any] | None":
        if self.is_paused and handler_call_details.method.startswith(self._awaited):
            return grpc.stream_stream_rpc_method_handler(_refuse_as_paused)
        if handler_call_details.method in _STARTING_CALLS and (self._is_moving() or self.is_outdated()):
            return _while_loading(handler_call_details.method)
        handlers = (handler.service(handler_call_details) for handler in self._handlers)
        found = next((handler for handler in handlers if handler is not None), None)
        if found is None and handler_call_details.method.startswith(self._awaited):
            return _while_loading(handler_call_details.method)
        if found is None and DRAFT_SERVICE in self._awaited and handler_call_details.method.startswith(STAGE_SERVICE):
            # A caller would take an unimplemented method for a sign of another release.
            return grpc.stream_stream_rpc_method_handler(_refuse_as_drafter)
        return found


class NoModel(grpc.GenericRpcHandler):
    """Refuses the calls that need a model. A caller would take an unimplemented method for a sign of another release."""

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> "grpc.RpcMethodHandler[Any, Any] | None":
        needs_model = handler_call_details.method.startswith((STAGE_SERVICE, DRAFT_SERVICE))
        return grpc.stream_stream_rpc_method_handler(self._refuse) if needs_model else None

    async def _refuse(self, requests: Any, context: Any) -> None:
        raise Refused("this node only relays", "start nodes with a model that join it", code=Code.ONLY_RELAYS)


def _while_loading(method: str) -> "grpc.RpcMethodHandler[Any, Any]":
    if method == f"{STAGE_SERVICE}Describe":
        return grpc.unary_unary_rpc_method_handler(_answer_probe, stage_pb2.DescribeRequest.FromString)
    return grpc.stream_stream_rpc_method_handler(_refuse)


async def _answer_probe(request: stage_pb2.DescribeRequest, context: Any) -> bytes:
    """Let peers measure their bandwidth to this node, so that they can plan with it before they download their layers."""
    if not request.padding:
        await _refuse(request, context)
    return b""


async def _refuse(requests: Any, context: Any) -> None:
    raise Refused(LOADING, "try again in a moment, or another node", code=Code.LOADING)


async def _refuse_as_paused(requests: Any, context: Any) -> None:
    raise Refused("this node only relays", "run `dsd resume` on it", "wait for its pause to end", code=Code.ONLY_RELAYS)


async def _refuse_as_drafter(requests: Any, context: Any) -> None:
    raise Refused("this node only drafts", "start nodes that serve the model's layers in its swarm", code=Code.ONLY_DRAFTS)
