"""The ListPeers call: asks one member, the responder, for the signed records of the peers that it knows.

A large swarm is sampled. One half of a sample is drawn at random, and the other is near the client by the peers' own claims.
"""

import asyncio
import logging
import random
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial

import grpc.aio

from dsd_client.swarm.peers.contact import Contact
from dsd_core.errors import DsdError
from dsd_core.membership.departures import MAX_DEPARTURES, Departure
from dsd_core.membership.ids import PeerId, handle_of
from dsd_core.membership.record import ModelIdentity, PeerRecord, Role, State
from dsd_core.network.access.signed_record import require_signature
from dsd_core.network.rpc.shared_channels import MAX_CHANNELS
from dsd_core.network.rpc.stubs import peer_stub
from dsd_core.network.status import errors_of
from dsd_core.planning.partition.sample import MAX_WANTED, WHOLE_LIST
from dsd_core.reporting.missing_machines import describe_outage
from dsd_core.wire.records import MAX_LISTED_INCOMPATIBLE, MAX_LISTED_RELAYS, signed_from_wire
from dsd_core.wire.v1 import peer_pb2

log = logging.getLogger(__name__)

CALL_SECONDS = 5.0
"""The timeout of a ListPeers call, in seconds."""
MAX_PROBED_PEERS = MAX_CHANNELS // 2
"""The maximum number of peers probed in total. Each needs a channel, and half of the channels are left for sessions."""
NO_LIMIT = 0
ROUTING_LIMIT = WHOLE_LIST
"""The sample size for choosing a pipeline, which holds several."""
MODEL_LIMIT = 8
"""The sample size for finding out which models are served, which holds about one pipeline."""
MAX_NEARBY = WHOLE_LIST + WHOLE_LIST // 2
"""The maximum number of nearby records that are read: half of a sample, and the peers that were asked for by id."""
MAX_DRAFTERS = 32
"""The maximum number of drafters probed.

Records do not state a vocabulary, so the sample must be large enough to include the few compatible drafters.
"""


@dataclass(frozen=True, slots=True)
class PeerList:
    """The records of the swarm members that one peer knows."""

    alive: tuple[PeerRecord, ...] = ()
    suspected: tuple[PeerRecord, ...] = ()
    """Peers reported as unresponsive. A direct response from such a peer overrides the report."""
    relays: tuple[PeerRecord, ...] = ()
    """Dedicated relays, and nodes that are paused or incompatible, which serve no model but list peers."""
    departed: tuple[Departure, ...] = ()
    """The peers that have recently left or stopped answering, the latest first. They may also be in the other lists."""
    omitted: int = 0
    """The number of live peers that were left out, because the list is a sample."""
    version: int = 0
    """The version of the responder's list, from which a long poll waits for a change."""
    revocations_sequence: int = 0
    """The sequence number of the responder's revocation list."""
    responder: Contact | None = None
    nearby: frozenset[PeerId] = frozenset()
    """The peers of `alive` that are listed only because they are said to be near this client, or were asked for."""
    host_key: bytes = b""
    """The public key of a public swarm's host, as the responder claims it."""

    def __bool__(self) -> bool:
        return bool(self.alive)

    @property
    def drawn(self) -> list[PeerRecord]:
        """The live peers that were drawn at random. A node cannot get among them by lying about its location."""
        return [record for record in self.alive if record.peer not in self.nearby]

    @property
    def incompatible(self) -> tuple[PeerRecord, ...]:
        """The live machines of another protocol. A responder of that protocol may have listed one twice."""
        return tuple({record.peer: record for record in self.relays if record.is_incompatible}.values())

    def outage(self, model: ModelIdentity) -> str | None:
        """Name the machines without which `model` is incomplete, and say what to do. Return None if there is none."""
        return describe_outage(model, [*self.alive, *self.incompatible], self.departed)

    def filtered(self, wanted: Callable[[PeerRecord], bool]) -> "PeerList":
        """Keep only the wanted nodes, and all relays."""
        departed = tuple(each for each in self.departed if each.record.role is Role.RELAY or wanted(each.record))
        alive, suspected = tuple(filter(wanted, self.alive)), tuple(filter(wanted, self.suspected))
        return replace(self, alive=alive, suspected=suspected, departed=departed)


async def list_stages(
    channel: grpc.aio.Channel,
    manifest_hash: str,
    swarm: bytes,
    limit: int = NO_LIMIT,
    wanted: Sequence[PeerId] = (),
    landmarks: Sequence[PeerId] = (),
) -> PeerList:
    """List the stages of a model that the peer behind `channel` knows, including loading and draining ones.

    An empty `manifest_hash` selects all models. Of a large swarm, about `limit` records are listed, with the `wanted` peers.
    Up to half of them are near the `landmarks`. Only signatures are verified here: `Stage.at` compares a record with the
    stage's own description. Raises DsdError if the call fails.
    """
    request = peer_pb2.ListPeersRequest(manifest_hash=bytes.fromhex(manifest_hash), limit=limit, role=peer_pb2.ROLE_TARGET)
    request.wanted = b"".join(map(handle_of, wanted[:MAX_WANTED]))
    request.landmarks = b"".join(map(handle_of, landmarks))
    peers = await _list(channel, request, swarm)
    return peers.filtered(lambda record: record.role is Role.TARGET and manifest_hash in ("", record.holding.manifest_hash))


async def list_drafters(channel: grpc.aio.Channel, swarm: bytes) -> list[PeerRecord]:
    """List a random sample of up to MAX_DRAFTERS serving drafters, of any model, that the peer behind `channel` knows.

    Raises DsdError if the call fails.
    """
    peers = await _list(channel, peer_pb2.ListPeersRequest(limit=MAX_DRAFTERS, role=peer_pb2.ROLE_DRAFTER), swarm)
    drafters = [record for record in peers.alive if record.role is Role.DRAFTER and record.state is State.SERVING]
    return random.sample(drafters, min(len(drafters), MAX_DRAFTERS))


async def _list(channel: grpc.aio.Channel, request: peer_pb2.ListPeersRequest, swarm: bytes) -> PeerList:
    with errors_of("a peer queried for its peer list"):
        answer = await peer_stub(channel).ListPeers(request, timeout=CALL_SECONDS)
    max_nearby = MAX_NEARBY if request.landmarks else 0
    del answer.nearby[max_nearby:]
    return await asyncio.to_thread(_decode, answer, swarm)


def _decode(answer: peer_pb2.ListPeersResponse, swarm: bytes) -> PeerList:
    verified = partial(_verified_records, swarm=swarm)
    drawn = verified(answer.records)
    drawn_peers = {record.peer for record in drawn}
    nearby = {record.peer: record for record in verified(answer.nearby) if record.peer not in drawn_peers}
    # A responder of another protocol lists the peers of that protocol as stages.
    incompatible = tuple(record for record in drawn if record.is_incompatible)[:MAX_LISTED_INCOMPATIBLE]
    departed = tuple(
        Departure(record, time.time() - message.age_millis / 1000)
        for message in answer.departed[:MAX_DEPARTURES]
        for record in verified([message])
    )
    return PeerList(
        alive=(*drawn, *nearby.values()),
        suspected=verified(answer.suspected),
        relays=verified(answer.relays[: MAX_LISTED_RELAYS + MAX_LISTED_INCOMPATIBLE]) + incompatible,
        departed=departed,
        omitted=answer.omitted,
        version=answer.version,
        revocations_sequence=answer.revocations_sequence,
        nearby=frozenset(nearby),
        host_key=answer.host,
    )


def _verified_records(messages: Sequence[peer_pb2.SignedRecord], swarm: bytes) -> tuple[PeerRecord, ...]:
    """Return the records that have a valid signature and belong to `swarm`."""
    records = []
    for message in messages:
        try:
            signed = signed_from_wire(message)
            require_signature(signed)
        except DsdError as error:
            log.warning("a record is left out: %s", error)
        else:
            records.append(signed.record)
    return tuple(record for record in records if record.swarm == swarm)
