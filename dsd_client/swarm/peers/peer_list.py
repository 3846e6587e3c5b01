"""Fetches, verifies and samples the signed peer records that a swarm member relays."""

import asyncio
import logging
import random
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import chain, zip_longest

import grpc.aio

from dsd_client.swarm.peers.contact import Contact
from dsd_core.errors import DsdError, ProtocolError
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
from dsd_core.wire.v1 import peer_pb2, stage_pb2

log = logging.getLogger(__name__)

CALL_SECONDS = 5.0
"""The timeout of a ListPeers call, in seconds."""
MAX_PEERS_PER_SPAN = 8
"""The maximum number of peers with the same span that are probed."""
MAX_PROBED_PEERS = MAX_CHANNELS // 2
"""The maximum number of peers probed in total. Each needs a channel, and half of the channels are left for sessions."""
WHOLE, FOR_STATUS, FOR_ROUTING, FOR_MODELS = 0, MAX_PROBED_PEERS, WHOLE_LIST, 8
"""How many records of a large swarm to ask for: all, as many as can be probed, several pipelines, or about one."""
MAX_NEARBY = WHOLE_LIST + WHOLE_LIST // 2
"""The most nearby records that are read: half of a sample, and the wanted peers."""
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
    """The responder's version of the list."""
    revocations_sequence: int = 0
    responder: Contact | None = None
    nearby: frozenset[PeerId] = frozenset()
    """The peers of `alive` that are listed only because they are said to be near this client, or were asked for."""
    host_key: bytes = b""
    """The public key of a public swarm's host, as the responder claims it."""

    def __bool__(self) -> bool:
        return bool(self.alive)

    @property
    def drawn(self) -> list[PeerRecord]:
        """The live peers that are listed wherever they claim to be."""
        return [record for record in self.alive if record.peer not in self.nearby]

    @property
    def incompatible(self) -> tuple[PeerRecord, ...]:
        """The live machines of another protocol. A responder of that protocol may have listed one twice."""
        return tuple({record.peer: record for record in self.relays if record.is_incompatible}.values())

    def outage(self, model: ModelIdentity) -> str | None:
        """Name the machines without which `model` is incomplete, and say what to do. Return None if there is none."""
        return describe_outage(model, [*self.alive, *self.incompatible], self.departed)

    def of(self, wanted: Callable[[PeerRecord], bool]) -> "PeerList":
        """Keep only the wanted nodes, and all relays."""
        departed = tuple(each for each in self.departed if each.record.role is Role.RELAY or wanted(each.record))
        alive, suspected = tuple(filter(wanted, self.alive)), tuple(filter(wanted, self.suspected))
        return replace(self, alive=alive, suspected=suspected, departed=departed)


async def list_stages(
    channel: grpc.aio.Channel,
    manifest_hash: str,
    swarm: bytes,
    limit: int = WHOLE,
    wanted: Sequence[PeerId] = (),
    landmarks: Sequence[PeerId] = (),
) -> PeerList:
    """List the stages of a model that the peer behind `channel` knows, including loading and draining ones.

    An empty `manifest_hash` selects all models. Of a large swarm, about `limit` records are listed, with the `wanted` peers.
    Up to half of them are near the `landmarks`. Only signatures are verified here: `require_matching_record` compares a record
    with the stage's own description. Raises DsdError if the call fails.
    """
    request = peer_pb2.ListPeersRequest(manifest_hash=bytes.fromhex(manifest_hash), limit=limit, role=peer_pb2.ROLE_TARGET)
    request.wanted = b"".join(map(handle_of, wanted[:MAX_WANTED]))
    request.landmarks = b"".join(map(handle_of, landmarks))
    peers = await _list(channel, request, swarm)
    return peers.of(lambda record: record.role is Role.TARGET and manifest_hash in ("", record.holding.manifest_hash))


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
    del answer.nearby[MAX_NEARBY if request.landmarks else 0 :]
    return await asyncio.to_thread(_signed_peers, answer, swarm)


def sample_per_span(records: Iterable[PeerRecord], kept: Collection[PeerId] = ()) -> list[PeerRecord]:
    """Return a bounded random sample of records to probe, taking one peer of each span before a second of any.

    Within a span, the `kept` peers come first.
    """
    alike: defaultdict[range, list[PeerRecord]] = defaultdict(list)
    for record in records:
        alike[record.holding.span].append(record)
    shuffled = (random.sample(same, len(same)) for same in alike.values())
    drawn = [sorted(same, key=lambda record: record.peer not in kept)[:MAX_PEERS_PER_SPAN] for same in shuffled]
    random.shuffle(drawn)
    in_turn = chain.from_iterable(zip_longest(*drawn))
    return [record for record in in_turn if record is not None][:MAX_PROBED_PEERS]


def require_matching_record(record: PeerRecord, said: stage_pb2.DescribeResponse) -> None:
    """Raise ProtocolError unless a stage's description matches its signed record."""
    holding = record.holding
    stated = (holding.manifest_hash, holding.span, holding.num_layers, holding.hidden_size, holding.vocab_size)
    span = range(said.first_layer, said.end_layer)
    if stated != (said.manifest_hash.hex(), span, said.num_layers, said.hidden_size, said.vocab_size):
        raise ProtocolError(f"the peer at {record.addresses[0]} does not match its advertised record", "it is left out")


def _signed_peers(answer: peer_pb2.ListPeersResponse, swarm: bytes) -> PeerList:
    lists = answer.records, answer.suspected, answer.relays[: MAX_LISTED_RELAYS + MAX_LISTED_INCOMPATIBLE]
    alive, suspected, relays = (_signed_records(listed, swarm) for listed in lists)
    # A responder of another protocol lists its equals as stages.
    relays += tuple(record for record in alive if record.is_incompatible)[:MAX_LISTED_INCOMPATIBLE]
    departed = tuple(
        Departure(record, time.time() - message.age_millis / 1000)
        for message in answer.departed[:MAX_DEPARTURES]
        for record in _signed_records([message], swarm)
    )
    drawn = {record.peer for record in alive}
    nearby = {record.peer: record for record in _signed_records(answer.nearby, swarm) if record.peer not in drawn}
    figures = answer.omitted, answer.version, answer.revocations_sequence
    alive += tuple(nearby.values())
    return PeerList(alive, suspected, relays, departed, *figures, nearby=frozenset(nearby), host_key=answer.host)


def _signed_records(messages: Sequence[peer_pb2.SignedRecord], swarm: bytes) -> tuple[PeerRecord, ...]:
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
