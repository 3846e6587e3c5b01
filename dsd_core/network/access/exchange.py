"""The call by which two peers bring each other's revocations up to date."""

import asyncio

import grpc.aio

from dsd_core.network.access.control import AccessControl
from dsd_core.network.rpc.stubs import peer_stub
from dsd_core.network.status import errors_of
from dsd_core.wire.v1 import peer_pb2

CALL_SECONDS = 5.0


async def exchange_revocations(channel: grpc.aio.Channel, access: AccessControl, *, offers: bool = True) -> int:
    """Give both ends the later list, and return the peer's sequence number. Without `offers`, ask before sending this one.

    Raises DsdError.
    """
    if access.is_founder or not offers:
        # A founder may have been restored, so it reads even an earlier list before it replaces that.
        sequence = await _call(channel, access, 0 if access.is_founder else access.revocations.sequence, b"")
        if sequence >= access.revocations.sequence:
            return sequence
    return await _call(channel, access, access.revocations.sequence, access.signed_revocations)


async def _call(channel: grpc.aio.Channel, access: AccessControl, sequence: int, offered: bytes) -> int:
    request = peer_pb2.ExchangeRevocationsRequest(sequence=sequence, revocations=offered)
    with errors_of("a peer that was asked for the revocations"):
        response = await peer_stub(channel).ExchangeRevocations(request, timeout=CALL_SECONDS)
    await _take(response.revocations, access)
    return response.sequence


async def answer_exchange(
    request: peer_pb2.ExchangeRevocationsRequest, access: AccessControl
) -> peer_pb2.ExchangeRevocationsResponse:
    await _take(request.revocations, access)
    sequence = access.revocations.sequence
    news = access.signed_revocations if sequence > request.sequence else b""
    return peer_pb2.ExchangeRevocationsResponse(sequence=sequence, revocations=news)


async def _take(signed: bytes, access: AccessControl) -> None:
    if signed and access.learn(signed):
        access.is_list_confirmed = True
        await asyncio.to_thread(access.try_to_save)
