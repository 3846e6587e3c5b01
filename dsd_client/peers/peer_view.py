"""The status of a swarm's peers as seen from this client, for display."""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from dsd_client.peers.contact import Contact
from dsd_client.peers.pipeline_choice import select_pipeline
from dsd_client.peers.stage import Stage
from dsd_client.peers.swarm import Swarm
from dsd_core.address import Address
from dsd_core.errors import DsdError, NoPeers, PeerLost, Refused, TimedOut
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import PeerRecord, State
from dsd_core.model.shape import ModelShape
from dsd_core.pipelines.ways import advertised_round_trips
from dsd_core.wire.activations import Activations, activations_from_wire
from dsd_core.wire.bandwidth import bandwidths_from_wire
from dsd_core.wire.heads import HEAD_KINDS

UNREACHABLE, SUSPECTED, REFUSED, BANNED = "unreachable", "suspected", "refused", "banned"


@dataclass(frozen=True, slots=True)
class PeerView:
    """The status of one peer. A field is None if it was neither advertised nor measured."""

    address: str
    state: str
    """The peer's own state ("serving", "joining" or "draining"), or the reason why it is unavailable.

    It is "unreachable" if it does not respond to this client, "suspected" if it does not respond to other peers either,
    "refused" if this client cannot use it, and "banned" if it is on this client's ban list.
    """
    peer_id: str | None = None
    model: str | None = None
    """The model's name, as given by the node's operator."""
    layers: tuple[int, int] | None = None
    """The half-open range of layers that the peer holds, [first, end)."""
    num_layers: int | None = None
    """The number of layers in the whole model."""
    dtype: str | None = None
    """The dtype of the hidden states that the peer sends downstream."""
    round_trip_seconds: float | None = None
    frame_seconds: float | None = None
    """The duration of a single-token forward pass, in seconds."""
    tokens_per_second: float | None = None
    """The stage's single-token decode rate, as measured by the peer itself."""
    free_positions: int | None = None
    total_positions: int | None = None
    in_route: bool = False
    """Whether the peer is in the pipeline that a new session would use."""
    problem: str | None = None
    weights: str | None = None
    """The format of the peer's weights: a quantisation such as "Q8_0", or a dtype."""
    reachability: str = ""
    """How peers reach it: "direct", "mapped", "relayed", "untested" or "unreachable"; "" if it does not say."""
    upstream_round_trips: Mapping[str, float] = field(default_factory=dict, hash=False)
    """The advertised RTT in seconds to each peer whose layers end where this one's begin, by peer id."""
    activations: str | None = None
    """The format that the peer advertises for hidden states between stages: "fp32" (uncompressed), "bf16" or "int8"."""
    uplink_bytes_per_second: float | None = None
    """The bandwidth of the slowest link that the peer has measured to a following stage."""
    relays: tuple[str, ...] = ()
    """The addresses of the relays that forward connections to the peer."""
    draft_head: str | None = None
    """The kind of the peer's draft head: "mtp" or "eagle3"."""

    @classmethod
    def of(
        cls,
        address: Address,
        answer: Stage | DsdError,
        record: PeerRecord | None,
        *,
        peer: PeerId | None = None,
        in_route: bool = False,
        is_suspected: bool = False,
        quantisation: str = "",
    ) -> "PeerView":
        """Build a peer's status from its probe result and its record, if any.

        The probe result takes precedence. `peer` is the id that was probed, if known, and `quantisation` is that of the
        client's model.
        """
        stated: dict[str, Any] = {"peer_id": peer} if record is None else _stated(record)
        if record is not None:
            stated["weights"] = quantisation or record.holding.dtype
        if isinstance(answer, Stage):
            stated["weights"] = quantisation or answer.dtype.value
            state = State.DRAINING if answer.description.draining else record.state if record else State.SERVING
            return cls(str(address), state.value, in_route=in_route, **(stated | _described(answer)))
        return cls(str(address), _absent_state(answer, record, is_suspected), problem=str(answer), **stated)


def _described(stage: Stage) -> dict[str, Any]:
    # A description is fresher than a record, which may date from the node's start.
    seconds = curve.seconds(1) if (curve := stage.costs) else None
    return {
        **({"frame_seconds": seconds, "tokens_per_second": 1 / seconds} if seconds else {}),
        "peer_id": stage.peer,
        "model": stage.description.model,
        "layers": (stage.span.start, stage.span.stop),
        "num_layers": stage.description.num_layers,
        "dtype": stage.dtype.value,
        "round_trip_seconds": stage.round_trip,
        "activations": activations_from_wire(stage.description.activations, Activations.FP32).value,
        "uplink_bytes_per_second": min(bandwidths_from_wire(stage.description).values(), default=None),
        "draft_head": kind if (kind := stage.description.head.kind) in HEAD_KINDS else None,
    }


def _stated(record: PeerRecord) -> dict[str, Any]:
    holding, capacity = record.holding, record.capacity
    seconds = capacity.frame_seconds + capacity.node_seconds
    return {
        "peer_id": record.peer,
        "model": holding.model,
        "layers": (holding.span.start, holding.span.stop),
        "num_layers": holding.num_layers,
        "dtype": holding.dtype,
        "frame_seconds": seconds or None,
        "tokens_per_second": 1 / seconds if seconds else None,
        "free_positions": capacity.free_positions,
        "total_positions": capacity.total_positions,
        "reachability": record.reachability.value,
        "relays": tuple(map(str, record.relays)),
    }


def _absent_state(failure: DsdError, record: PeerRecord | None, is_suspected: bool) -> str:
    """Classify a peer whose probe failed. A loading peer refuses probes, so its state comes from its record."""
    if isinstance(failure, PeerLost | NoPeers | TimedOut) or (isinstance(failure, Refused) and failure.is_impostor):
        return SUSPECTED if is_suspected else UNREACHABLE
    return REFUSED if record is None or record.state is State.SERVING else record.state.value


def coverage(peers: Sequence[PeerView]) -> list[int]:
    """Count the peers that serve each layer of the client's model."""
    serving = [peer for peer in peers if peer.state == State.SERVING.value and peer.layers]
    layers = max((peer.num_layers or 0 for peer in serving), default=0)
    return [sum(layer in range(*peer.layers) for peer in serving if peer.layers) for layer in range(layers)]


@dataclass(frozen=True, slots=True)
class Survey:
    """The status of a model's peers. `problem` is the reason why no session can open, or None if all layers are served."""

    peers: Sequence[PeerView]
    problem: DsdError | None
    relays: Mapping[str, int] = field(default_factory=dict, hash=False)
    """The number of these peers that each relay forwards to, by address. A relay-only seed peer is listed even with none."""


async def survey(swarm: Swarm, model: ModelShape) -> Survey:
    """Refresh the peer list and probe each peer of the model. Raises NoPeers if no seed peer was given or saved."""
    records, probed = await swarm.probe_all(model)
    relay_only = {contact: answer for contact, answer in probed.items() if isinstance(answer, Refused) and answer.is_relay}
    answers = {contact: answer for contact, answer in probed.items() if contact not in relay_only}
    bans = {contact: ban for contact, stage in answers.items() if isinstance(stage, Stage) and (ban := swarm.ban_error(stage))}
    route, problem = _route([*(answers | bans).values(), *relay_only.values()])
    upstream = _upstream_round_trips(records)
    peers = []
    for contact, answer in answers.items():
        peer = PeerView.of(
            contact.address,
            answer,
            records.get(contact.peer) if contact.peer else None,
            peer=contact.peer,
            in_route=contact in route,
            is_suspected=swarm.is_suspected(contact.peer),
            quantisation=model.quantisation,
        )
        if contact in bans:
            peer = replace(peer, state=BANNED, problem=str(bans[contact]))
        peers.append(replace(peer, upstream_round_trips=upstream.get(peer.peer_id or "", {})))
    peers.sort(key=lambda peer: (peer.layers or (math.inf, math.inf), peer.address))
    relayed = Counter(relay for peer in peers for relay in peer.relays)
    return Survey(peers, problem, {str(contact.address): 0 for contact in relay_only} | relayed)


def _upstream_round_trips(records: Mapping[PeerId, PeerRecord]) -> dict[str, dict[str, float]]:
    """Map each peer to its possible predecessors and their RTT. As in routing, the larger of two measurements counts."""
    found: dict[str, dict[str, float]] = {peer: {} for peer in records}
    for ends, seconds in advertised_round_trips(records).items():
        for earlier, later in (ends, ends[::-1]):
            if records[earlier].holding.span.stop == records[later].holding.span.start:
                found[later][earlier] = max(seconds, found[later].get(earlier, 0.0))
    return found


def _route(answers: Sequence[Stage | DsdError]) -> tuple[frozenset[Contact], DsdError | None]:
    """Return the stages of the pipeline that a new session would use, or else the reason why there is none."""
    try:
        stages = select_pipeline([answer for answer in answers if isinstance(answer, Stage)])
    except NoPeers as error:
        return frozenset(), next((answer for answer in answers if isinstance(answer, DsdError)), error)
    except DsdError as error:
        return frozenset(), error
    return frozenset(stage.contact for stage in stages), None
