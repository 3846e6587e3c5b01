"""Constructors for the generated gRPC stubs, typed for asyncio."""

from typing import TYPE_CHECKING, cast

import grpc.aio

from dsd_core.wire.v1 import drafter_pb2_grpc, peer_pb2_grpc, relay_pb2_grpc, stage_pb2_grpc, switch_pb2_grpc, weights_pb2_grpc

if TYPE_CHECKING:
    from dsd_core.wire.v1.drafter_pb2_grpc import DraftServiceAsyncStub
    from dsd_core.wire.v1.peer_pb2_grpc import PeerServiceAsyncStub
    from dsd_core.wire.v1.relay_pb2_grpc import RelayServiceAsyncStub
    from dsd_core.wire.v1.stage_pb2_grpc import StageServiceAsyncStub
    from dsd_core.wire.v1.switch_pb2_grpc import SwitchServiceAsyncStub
    from dsd_core.wire.v1.weights_pb2_grpc import WeightServiceAsyncStub


def stage_stub(channel: grpc.aio.Channel) -> "StageServiceAsyncStub":
    """Return a StageService stub typed for asyncio. At run time, the sync and async stubs are the same class."""
    return cast("StageServiceAsyncStub", stage_pb2_grpc.StageServiceStub(channel))


def peer_stub(channel: grpc.aio.Channel) -> "PeerServiceAsyncStub":
    """Return a PeerService stub typed for asyncio."""
    return cast("PeerServiceAsyncStub", peer_pb2_grpc.PeerServiceStub(channel))


def switch_stub(channel: grpc.aio.Channel) -> "SwitchServiceAsyncStub":
    """Return a SwitchService stub typed for asyncio."""
    return cast("SwitchServiceAsyncStub", switch_pb2_grpc.SwitchServiceStub(channel))


def relay_stub(channel: grpc.aio.Channel) -> "RelayServiceAsyncStub":
    """Return a RelayService stub typed for asyncio."""
    return cast("RelayServiceAsyncStub", relay_pb2_grpc.RelayServiceStub(channel))


def draft_stub(channel: grpc.aio.Channel) -> "DraftServiceAsyncStub":
    """Return a DraftService stub typed for asyncio."""
    return cast("DraftServiceAsyncStub", drafter_pb2_grpc.DraftServiceStub(channel))


def weight_stub(channel: grpc.aio.Channel) -> "WeightServiceAsyncStub":
    """Return a WeightService stub typed for asyncio."""
    return cast("WeightServiceAsyncStub", weights_pb2_grpc.WeightServiceStub(channel))
