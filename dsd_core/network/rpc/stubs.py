"""Constructors for all gRPC stubs, typed for asyncio.

Another task may close a channel at any await. So making a stub never touches its channel, and a call on a closed one raises
PeerLost.
"""

from collections.abc import Callable
from functools import partialmethod
from typing import TYPE_CHECKING, Any, cast

import grpc.aio
from grpc_health.v1 import health_pb2_grpc

from dsd_core.errors import PeerLost
from dsd_core.wire.v1 import (
    drafter_pb2_grpc,
    peer_pb2_grpc,
    prefixes_pb2_grpc,
    relay_pb2_grpc,
    stage_pb2_grpc,
    switch_pb2_grpc,
    weights_pb2_grpc,
)

if TYPE_CHECKING:
    from dsd_core.wire.v1.drafter_pb2_grpc import DraftServiceAsyncStub
    from dsd_core.wire.v1.peer_pb2_grpc import PeerServiceAsyncStub
    from dsd_core.wire.v1.prefixes_pb2_grpc import PrefixServiceAsyncStub
    from dsd_core.wire.v1.relay_pb2_grpc import RelayServiceAsyncStub
    from dsd_core.wire.v1.stage_pb2_grpc import StageServiceAsyncStub
    from dsd_core.wire.v1.switch_pb2_grpc import SwitchServiceAsyncStub
    from dsd_core.wire.v1.weights_pb2_grpc import WeightServiceAsyncStub


class ChannelClosed(PeerLost, grpc.aio.UsageError):
    """A call was made on a closed channel. It is also gRPC's error for that, to which `errors_of` adds the peer's name."""


class _CheckedChannel:
    """The part of a channel that a generated stub uses."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self._channel = channel

    def _method(self, kind: str, path: str, *, _registered_method: bool = False, **codecs: Any) -> Callable[..., Any]:
        """Return the function that starts a call.

        The method is not registered, since gRPC would do that in a closed channel's freed memory, and crash.
        """

        def start_call(*request: Any, **options: Any) -> Any:
            if self._channel.get_state() is grpc.ChannelConnectivity.SHUTDOWN:
                raise ChannelClosed("the connection to a peer was given up", "try again")
            method = getattr(self._channel, kind)(path, **codecs)
            return method(*request, **options)

        return start_call

    unary_unary = partialmethod(_method, "unary_unary")
    unary_stream = partialmethod(_method, "unary_stream")
    stream_unary = partialmethod(_method, "stream_unary")
    stream_stream = partialmethod(_method, "stream_stream")


def _stub(generated: Callable[[Any], object], channel: grpc.aio.Channel) -> Any:
    """Return a stub on `channel`. At run time, the sync and async stubs are the same class."""
    return generated(_CheckedChannel(channel))


def health_stub(channel: grpc.aio.Channel) -> Any:
    """Return a stub of gRPC's standard health service."""
    return _stub(health_pb2_grpc.HealthStub, channel)


def stage_stub(channel: grpc.aio.Channel) -> "StageServiceAsyncStub":
    return cast("StageServiceAsyncStub", _stub(stage_pb2_grpc.StageServiceStub, channel))


def peer_stub(channel: grpc.aio.Channel) -> "PeerServiceAsyncStub":
    return cast("PeerServiceAsyncStub", _stub(peer_pb2_grpc.PeerServiceStub, channel))


def prefix_stub(channel: grpc.aio.Channel) -> "PrefixServiceAsyncStub":
    return cast("PrefixServiceAsyncStub", _stub(prefixes_pb2_grpc.PrefixServiceStub, channel))


def switch_stub(channel: grpc.aio.Channel) -> "SwitchServiceAsyncStub":
    return cast("SwitchServiceAsyncStub", _stub(switch_pb2_grpc.SwitchServiceStub, channel))


def relay_stub(channel: grpc.aio.Channel) -> "RelayServiceAsyncStub":
    return cast("RelayServiceAsyncStub", _stub(relay_pb2_grpc.RelayServiceStub, channel))


def draft_stub(channel: grpc.aio.Channel) -> "DraftServiceAsyncStub":
    return cast("DraftServiceAsyncStub", _stub(drafter_pb2_grpc.DraftServiceStub, channel))


def weight_stub(channel: grpc.aio.Channel) -> "WeightServiceAsyncStub":
    return cast("WeightServiceAsyncStub", _stub(weights_pb2_grpc.WeightServiceStub, channel))
