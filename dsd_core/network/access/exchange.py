"""The call by which two peers bring each other's revocations up to date.

A node that has been a member adds its `member_proof`, since a restored founder waits for such nodes (`roll_call.py`).
"""

import asyncio

import grpc.aio

from dsd_core.membership.ids import PeerId
from dsd_core.network.access.control import AccessControl
from dsd_core.network.rpc.stubs import peer_stub
from dsd_core.network.status import errors_of
from dsd_core.wire.v1 import peer_pb2

CALL_SECONDS = 5.0


async def exchange_revocations(
    channel: grpc.aio.Channel, access: AccessControl, *, offers: bool = True, peer: PeerId | None = None
) -> int:
    """Give both ends the later list, and return the peer's sequence number. Without `offers`, ask before sending this one.

    Only the answer of a named `peer` counts towards a restored founder's wait. Raises DsdError.
    """
    if access.is_founder or not offers:
        # A founder may have been restored, so it reads even an earlier list before it replaces that.
        sequence = await _call(channel, access, peer, 0 if access.is_founder else access.revocations.sequence, b"")
        if sequence >= access.revocations.sequence:
            return sequence
    return await _call(channel, access, peer, access.revocations.sequence, access.signed_revocations)


async def _call(channel: grpc.aio.Channel, access: AccessControl, peer: PeerId | None, sequence: int, offered: bytes) -> int:
    request = peer_pb2.ExchangeRevocationsRequest(sequence=sequence, revocations=offered, member_proof=_member_proof(access))
    with errors_of("a peer that was asked for the revocations"):
        response = await peer_stub(channel).ExchangeRevocations(request, timeout=CALL_SECONDS)
    await _take(response.revocations, access)
    if peer:
        await _note_answer(peer, response.member_proof, access)
    return response.sequence


async def answer_exchange(
    request: peer_pb2.ExchangeRevocationsRequest, caller: PeerId, access: AccessControl
) -> peer_pb2.ExchangeRevocationsResponse:
    await _take(request.revocations, access)
    await _note_answer(caller, request.member_proof, access)
    sequence = access.revocations.sequence
    news = access.signed_revocations if sequence > request.sequence else b""
    return peer_pb2.ExchangeRevocationsResponse(sequence=sequence, revocations=news, member_proof=_member_proof(access))


def _member_proof(access: AccessControl) -> bytes:
    return access.own_proof if access.has_been_member else b""


async def _take(signed: bytes, access: AccessControl) -> None:
    if signed and access.learn(signed):
        access.is_list_confirmed = access.roll_call.has_news = True
        await asyncio.to_thread(access.try_to_save)


async def _note_answer(peer: PeerId, proof: bytes, access: AccessControl) -> None:
    if access.roll_call.is_waiting and access.ends_wait(peer, proof):
        await asyncio.to_thread(access.try_to_end_wait)
