"""The status of a swarm's peers as seen from this client, for display."""

import asyncio
import math
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import zip_longest
from typing import Any

from dsd_client.swarm.peers.contact import Contact
from dsd_client.swarm.peers.late_inputs_view import describe_late_inputs
from dsd_client.swarm.peers.pipeline_choice import select_pipeline
from dsd_client.swarm.peers.stage import Stage
from dsd_client.swarm.peers.swarm import Swarm
from dsd_client.swarm.peers.transfer import follows_links, hop_formats
from dsd_core.address import Address
from dsd_core.errors import DsdError, NoPeers, NotCovered, PeerLost, Refused, TimedOut
from dsd_core.membership.departures import Departure
from dsd_core.membership.ids import PeerId
from dsd_core.membership.links import Link, link_in_use
from dsd_core.membership.names import distinct_names, with_id
from dsd_core.membership.record import PeerRecord, State
from dsd_core.membership.releases import needed_but_incompatible
from dsd_core.planning.partition.members import SpanHolder, median_speed, members_of
from dsd_core.planning.partition.shortfall import missing_memory
from dsd_core.planning.partition.weak_points import WeakPoints
from dsd_core.planning.routes.ways import advertised_round_trips
from dsd_core.reporting.better_split import describe_better_split
from dsd_core.waiting import describe_problem
from dsd_core.wire.activations import Activations, activations_from_wire
from dsd_core.wire.bandwidth import bandwidths_from_wire
from dsd_core.wire.heads import HEAD_KINDS
from dsd_engine.model.shape import ModelShape

UNREACHABLE, SUSPECTED, REFUSED, BANNED = "unreachable", "suspected", "refused", "banned"
DIRECT, RELAYED = "direct", "relayed"


@dataclass(frozen=True, slots=True)
class PeerView:
    """The status of one peer. A field is None if it was neither advertised nor measured.

    `Client.peers()`, `dsd-client status --json` and GET /v1/dsd/swarm have the same fields, which are described one by one
    below:

    - Identity: `peer_id`, `address`, `reachability`, `name` and `release`.
    - Hardware: `gpu`, `memory_bytes`, `layout`, `links` (each with its `kind` and `megabits`) and `nat_paths`.
    - State: `state`, `layers`, `next_layers`, `loaded_bytes`, `bytes_to_load`, `is_leaving`, `problem` and `problem_code`.
    - Model: `dtype`, `activations` and `draft_head`.
    - Role: `is_spare`, `bottleneck`, `lacks_replica` and `is_unconnected`.
    - Work: `sessions`, `waiting`, `served_requests`, `computed_tokens`, `served_seconds` and `sent_bytes`.

    Peers report these values themselves, so rely only on `peer_id` to identify one. A name has at most 40 characters, and may
    contain markup.
    """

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
    """The format of its hidden states, such as "fp32" (uncompressed) or "rot5". In the route, the one chosen for its link."""
    uplink_bytes_per_second: float | None = None
    """The bandwidth of the slowest link that the peer has measured to a following stage."""
    relays: tuple[str, ...] = ()
    """The addresses of the relays that forward connections to the peer."""
    draft_head: str | None = None
    """The kind of the peer's draft head: "mtp" or "eagle3"."""
    name: str | None = None
    """The machine's name: one line of the peer's own text. If it could pass for another, it ends with the start of the id."""
    gpu: str | None = None
    """The GPUs that the peer computes on. It is None on a CPU."""
    memory_bytes: int | None = None
    """The peer's memory budget for weights and KV cache."""
    loaded_bytes: int | None = None
    bytes_to_load: int | None = None
    """The size of the download or load that is under way, of which `loaded_bytes` are done."""
    next_layers: tuple[int, int] | None = None
    """The layers that the peer proposes to move to."""
    is_spare: bool = False
    """Whether the peer says that the fastest pipeline does not need it, and this client's pipeline does not use it."""
    problem_code: str | None = None
    """The code of `problem` if the peer reports that itself: "hub", "other_model", "copied_key", "stale_token", "announce",
    "cannot_follow", "not_following", "firewall", "local_network", "gpu_memory", "paused", "hours", "battery" or "traffic"."""
    layout: str | None = None
    """Which parts of the peer's span lie in which memory: one line of the peer's own text."""
    is_leaving: bool = False
    """Whether the peer is about to stop, and serves only until others have taken over its layers."""
    links: Mapping[str, Link] = field(default_factory=dict, hash=False)
    """The local link over which the peer calls each other one, by peer id."""
    nat_paths: Mapping[str, str] = field(default_factory=dict, hash=False)
    """How the peer last reached each node behind NAT, "direct" or "relayed", by peer id."""
    sessions: int | None = None
    waiting: int | None = None
    """The requests that the peer is computing, and those that wait for its KV cache."""
    served_requests: int | None = None
    computed_tokens: int | None = None
    served_seconds: int | None = None
    sent_bytes: int | None = None
    """The peer's own count of what it has given in all its runs. The tokens include prompts and rejected drafts."""
    bottleneck: str | None = None
    """The resource with which the peer limits the swarm's throughput: "compute" or "uplink". None if it does not."""
    lacks_replica: bool = False
    """Whether every pipeline runs through the peer."""
    is_unconnected: bool = False
    """Whether the model is served, but by no pipeline that could use the peer's layers."""
    release: str | None = None
    """The release of DSD that the peer runs, such as "0.13.0"."""

    @property
    def label(self) -> str:
        """The peer's name, or else its address. Relayed nodes in two homes may have the same address, so theirs gets an id."""
        return self.name or (with_id(self.address, self.peer_id) if self.relays and self.peer_id else self.address)

    @classmethod
    def advertised(cls, record: PeerRecord) -> "PeerView":
        """Build a peer's status from its record alone."""
        return cls(str(record.addresses[0]), record.state.value, **_stated(record))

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
            stated["weights"] = quantisation or answer.compute_dtype.value
            state = State.DRAINING if answer.description.draining else record.state if record else State.SERVING
            if in_route:  # Between equal pipelines, this client may choose another than the nodes do.
                stated["is_spare"] = False
            return cls(str(address), state.value, in_route=in_route, **(stated | _described(answer)))
        return cls(str(address), _absent_state(answer, record, is_suspected), **({"problem": str(answer)} | stated))


def _described(stage: Stage) -> dict[str, Any]:
    # A description is fresher than a record, which may date from the node's start.
    seconds = curve.seconds(1) if (curve := stage.costs) else None
    load = stage.description.load
    return {
        **({"frame_seconds": seconds, "tokens_per_second": 1 / seconds} if seconds else {}),
        "sessions": load.sessions,
        "waiting": load.waiting,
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
        **_machine(record),
        **_activity(record),
    }


def _machine(record: PeerRecord) -> dict[str, Any]:
    machine = record.machine
    stated = {"name": machine.name, "gpu": machine.gpu, "memory_bytes": machine.memory_bytes, "layout": machine.layout}
    stated |= {"served_requests": machine.served_requests, "computed_tokens": machine.computed_tokens}
    stated |= {"served_seconds": machine.served_seconds, "sent_bytes": machine.sent_bytes}
    stated["release"] = record.release
    return {key: value or None for key, value in stated.items()}


def _activity(record: PeerRecord) -> dict[str, Any]:
    machine = record.machine
    next_span = None if record.state is State.DRAINING else record.placement.next_span  # Its last proposal is void.
    stated: dict[str, Any] = {
        "next_layers": (next_span.start, next_span.stop) if next_span else None,
        "is_spare": record.placement.is_spare,
        "is_leaving": record.placement.is_leaving,
    }
    if machine.bytes_to_load and (record.state is State.JOINING or next_span):  # It lags behind the change to serving.
        stated |= {"loaded_bytes": machine.loaded_bytes, "bytes_to_load": machine.bytes_to_load}
    if problem := describe_problem(machine.problem):
        stated |= {"problem": problem, "problem_code": machine.problem}
    return stated


def _absent_state(failure: DsdError, record: PeerRecord | None, is_suspected: bool) -> str:
    """Classify a peer whose probe failed. A loading peer refuses probes."""
    if isinstance(failure, PeerLost | NoPeers | TimedOut) or (isinstance(failure, Refused) and failure.is_impostor):
        return SUSPECTED if is_suspected else UNREACHABLE
    if isinstance(failure, Refused) and failure.is_loading:  # It may have no record yet, or one from its last run.
        return State.JOINING.value
    return REFUSED if record is None or record.state is State.SERVING else record.state.value


def listing(peers: Iterable[PeerView]) -> list[PeerView]:
    """Sort peers by their layers, and make their names distinct."""
    ordered = sorted(peers, key=lambda peer: (peer.layers or (math.inf, math.inf), peer.address))
    names = distinct_names({peer.peer_id: peer.name for peer in ordered if peer.peer_id and peer.name})
    return [replace(peer, name=names.get(peer.peer_id or "")) for peer in ordered]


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
    missing_memory_bytes: int | None = 0
    """The memory that one more machine needs to complete the model: 0 if the present ones suffice, and None if unknown."""
    departed: Sequence[Departure] = ()
    """The nodes that have recently left or stopped answering, the latest first."""
    context_length: int | None = None
    """The tokens that this client's next request may use on its pipeline; None if there is no pipeline."""
    saturated_relays: Mapping[str, float] = field(default_factory=dict, hash=False)
    """The limit in Mbit/s of each of `relays` that has lately reached it."""
    late_inputs: Sequence[str] = ()
    """Sentences on whether this client's pipeline has late inputs, and if not, why not. Only a LAN gets any."""
    incompatible: Sequence[PeerRecord] = ()
    """The live machines of another protocol."""
    better_split: str | None = None
    """A sentence on the better split that waits for an owner's order, if any."""


async def survey(swarm: Swarm, model: ModelShape) -> Survey:
    """Refresh the peer list and probe each peer of the model. Raises NoPeers if no seed peer was given or saved."""
    records, probed = await swarm.probe_all(model)
    incompatible = {record.peer for record in swarm.roster.incompatible}
    probed = {contact: answer for contact, answer in probed.items() if contact.peer not in incompatible}
    relay_only = {contact: answer for contact, answer in probed.items() if isinstance(answer, Refused) and answer.is_relay}
    answers = {contact: answer for contact, answer in probed.items() if contact not in relay_only}
    bans = {contact: ban for contact, stage in answers.items() if isinstance(stage, Stage) and (ban := swarm.ban_error(stage))}
    route, problem = _route([*(answers | bans).values(), *relay_only.values()])
    if problem and _route(list(answers.values()))[0]:  # The layers are served, but not by nodes that this client may use.
        problem = next((ban for ban in bans.values() if isinstance(ban, NotCovered)), problem)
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
        if contact.peer not in records and (other := swarm.dialler.record_of(contact.peer)):  # It holds another model.
            peer = replace(peer, **_machine(other))
        if chosen := route.get(contact):
            peer = replace(peer, activations=chosen.value)
        if contact in bans:
            state = BANNED if isinstance(bans[contact], Refused) else peer.state  # An untrusted node serves others.
            peer = replace(peer, state=state, problem=str(bans[contact]))
        if contact.peer and (record := records.get(contact.peer)):
            peer = replace(peer, links=_links(record, records.values()), nat_paths=_nat_paths(record, records.values()))
        peers.append(replace(peer, upstream_round_trips=upstream.get(peer.peer_id or "", {})))
    peers = await asyncio.to_thread(_with_weak_points, peers, records, model.num_layers)
    # The record of a machine that has just gone outlives it by some seconds.
    present = {peer.peer_id for peer in peers if peer.state in (State.SERVING.value, State.JOINING.value)}
    helping = [record for record in records.values() if record.peer in present]
    missing = await asyncio.to_thread(missing_memory, helping, model) if problem else 0
    if problem and needed_but_incompatible(model, [*helping, *swarm.roster.incompatible]):
        missing = None  # Their memory is not known, and no further machine is needed.
    relayed = Counter(relay for peer in peers for relay in peer.relays)
    relays = {str(contact.address): 0 for contact in relay_only} | relayed
    serving = {peer.peer_id for peer in peers if peer.state == State.SERVING.value}  # Its answer outweighs any suspicion.
    departed = [departure for departure in swarm.roster.discovery.departed if departure.record.peer not in serving]
    limits = [stage.max_session_tokens for stage in answers.values() if isinstance(stage, Stage) and stage.contact in route]
    context = min([model.max_positions, *limits]) if route else None
    peers = listing(peers)
    stages = {stage.contact: stage for stage in answers.values() if isinstance(stage, Stage)}
    names = {PeerId(peer.peer_id): peer.label for peer in peers if peer.peer_id}
    late_inputs = describe_late_inputs([stages[contact] for contact in route], names)
    saturated = _saturated_relays(relays, swarm.dialler.records)
    better = describe_better_split(helping)
    return Survey(peers, problem, relays, missing, departed, context, saturated, late_inputs, swarm.roster.incompatible, better)


def _with_weak_points(peers: Sequence[PeerView], records: Mapping[PeerId, PeerRecord], num_layers: int) -> list[PeerView]:
    """Mark the bottleneck, the stages without a replica and the nodes in no pipeline. A peer without a record has no speed."""
    advertised = {member.peer: member for member in members_of(records.values())}
    usual = median_speed(advertised.values())
    keys = [peer.peer_id if peer.peer_id in advertised else peer.address for peer in peers]
    serving = [
        advertised.get(key or "") or SpanHolder(peer.address, range(*peer.layers), usual)
        for key, peer in zip(keys, peers, strict=True)
        if peer.state == State.SERVING.value and peer.layers
    ]
    weak = WeakPoints.of(serving, num_layers)
    bottlenecks = weak.bottlenecks if all(member.peer in advertised for member in serving) else {}
    return [
        replace(
            peer,
            bottleneck=bottlenecks.get(key or ""),
            lacks_replica=key in weak.irreplaceable,
            is_unconnected=key in weak.unconnected,
        )
        for key, peer in zip(keys, peers, strict=True)
    ]


def _links(record: PeerRecord, others: Iterable[PeerRecord]) -> dict[str, Link]:
    found = ((other, link_in_use(record.adapters, record.handle, other.adapters, other.handle)) for other in others)
    return {other.peer: link for other, link in found if link}


def _upstream_round_trips(records: Mapping[PeerId, PeerRecord]) -> dict[str, dict[str, float]]:
    """Map each peer to its possible predecessors and their RTT. As in routing, the larger of two measurements counts."""
    found: dict[str, dict[str, float]] = {peer: {} for peer in records}
    for ends, seconds in advertised_round_trips(records).items():
        for earlier, later in (ends, ends[::-1]):
            if records[earlier].holding.span.stop == records[later].holding.span.start:
                found[later][earlier] = max(seconds, found[later].get(earlier, 0.0))
    return found


def _route(answers: Sequence[Stage | DsdError]) -> tuple[Mapping[Contact, Activations | None], DsdError | None]:
    """Return the stages of the pipeline that a new session would use, or else the reason why there is none.

    Each stage comes with the format that it would send, if that follows its link.
    """
    try:
        stages = select_pipeline([answer for answer in answers if isinstance(answer, Stage)])
    except NoPeers as error:
        return {}, next((answer for answer in answers if isinstance(answer, DsdError)), error)
    except DsdError as error:
        return {}, error
    formats = hop_formats(stages) if follows_links(stages) else ()
    return dict(zip_longest((stage.contact for stage in stages), formats)), None


def _nat_paths(record: PeerRecord, others: Iterable[PeerRecord]) -> dict[str, str]:
    """Return how a peer last reached each of the `others` that are behind NAT, by peer id."""
    paths = dict.fromkeys(record.nat.direct, DIRECT) | dict.fromkeys(record.nat.relayed, RELAYED)
    return {other.peer: paths[other.handle] for other in others if other.relays and other.handle in paths}


def _saturated_relays(relays: Collection[str], records: Iterable[PeerRecord]) -> dict[str, float]:
    """Return the limit in Mbit/s of each of `relays` that reports having reached it, by address."""
    limits = {
        str(Address(address.host, saturation.port)): saturation.megabits
        for record in records
        if (saturation := record.nat.saturation)
        for address in record.addresses
    }
    return {relay: limits[relay] for relay in relays if relay in limits}
