"""Asks a seed for its member list, only to find out why it is of no use."""

import grpc.aio

from dsd_core.address import Address
from dsd_core.errors import ErrorText, Refused
from dsd_core.membership.record import PeerRecord
from dsd_core.network.rpc.stubs import peer_stub
from dsd_core.network.status import errors_of
from dsd_core.wire.records import signed_from_wire
from dsd_core.wire.v1 import peer_pb2

CALL_SECONDS = 5.0


async def seed_records(channel: grpc.aio.Channel, address: Address, swarm: bytes) -> list[PeerRecord]:
    """Return the records that a seed lists, with unchecked signatures.

    Raises Refused with the cause, and no remedy, if the seed will never admit a member of `swarm`, and another DsdError if it
    does not answer.
    """
    try:
        with errors_of(f"the node at {address}"):
            answer = await peer_stub(channel).ListPeers(peer_pb2.ListPeersRequest(), timeout=CALL_SECONDS)
    except Refused as error:
        cause = "has another key by now" if error.is_impostor else f"refuses: {error.cause[:200]!r}"
        raise Refused(f"the node at {address} {cause}", code=error.code) from None
    records = [signed_from_wire(message).record for message in (*answer.records, *answer.relays)]
    if any(record.swarm != swarm for record in records):
        raise Refused(f"the node at {address} belongs to another swarm")
    return records


def stale_token_message(refusal: Refused) -> str:
    cause = f"what --join names is wrong or out of date: {refusal.cause}"
    return ErrorText(cause, "ask a member of the swarm for its join token or code")
