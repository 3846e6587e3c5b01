"""Converts peer records to and from protobuf. Sizes and counts are checked before any field is iterated.

A record's envelope has the same fields and limits in every protocol: who the peer is, how to reach it, and what it runs. So
machines of different protocols still exchange revocations, and can name each other.
"""

import math
from contextlib import suppress
from dataclasses import replace

from google.protobuf.message import DecodeError

from dsd_core.address import Address
from dsd_core.errors import ProtocolError, Refused, UsageError
from dsd_core.membership.ids import HANDLE_BYTES, Handle, peer_id_of, public_bytes_of
from dsd_core.membership.names import MAX_NAME_CHARACTERS, clean_name
from dsd_core.membership.record import (
    NO_HOLDING,
    BetterSplit,
    Capacity,
    Holding,
    MachineInfo,
    PeerRecord,
    PlacementInfo,
    Reachability,
    Role,
    SharingInfo,
    SignedRecord,
    State,
)
from dsd_core.membership.releases import clean_release
from dsd_core.wire.hidden import DType, dtype_from_wire, dtype_to_wire
from dsd_core.wire.links import adapters_from_bytes, adapters_to_bytes
from dsd_core.wire.orders import MAX_REACH_LAYERS, one_line, settings_from_wire, switch_from_bytes, switch_to_bytes
from dsd_core.wire.profiles import profile_from_bytes, profile_to_bytes
from dsd_core.wire.record_fields import (
    nat_report_from_bytes,
    nat_report_to_bytes,
    resources_from_bytes,
    resources_to_bytes,
    traffic_from_bytes,
    traffic_to_bytes,
)
from dsd_core.wire.v1 import peer_pb2, stage_pb2

# Limits on a peer record, which every node stores and relays. The per-field limits keep it below MAX_RECORD_BYTES.
MAX_RECORD_BYTES = 2048
MAX_ADDRESSES = 3
MAX_RELAYS = 2
MAX_ADDRESS_CHARACTERS = 261
MAX_VERSIONS = 8
MAX_ROUND_TRIPS = 16
MAX_MODEL_CHARACTERS = 128
MAX_NAME_BYTES = 4 * MAX_NAME_CHARACTERS
MAX_LINE_BYTES = 200
MAX_SWARM_BYTES = 64
MAX_TTL_SECONDS = 86_400
HASH_BYTES = 32
COMMIT_BYTES = 20
SIGNATURE_BYTES = 64
VOUCHER_BYTES = 96

MAX_LAYERS = 1024
"""The most layers that a record may claim for its model. Placement spends time and memory on every layer."""
MAX_LISTED_RELAYS = 3
"""The maximum number of dedicated relays in a peer list for clients."""
MAX_LISTED_INCOMPATIBLE = 8
"""The most listed machines of another protocol, which follow the relays."""

ROLE_TO_WIRE = {Role.TARGET: peer_pb2.ROLE_TARGET, Role.DRAFTER: peer_pb2.ROLE_DRAFTER, Role.RELAY: peer_pb2.ROLE_RELAY}
_ROLE_FROM_WIRE = {number: role for role, number in ROLE_TO_WIRE.items()}
_STATE_TO_WIRE = {
    State.JOINING: peer_pb2.STATE_JOINING,
    State.SERVING: peer_pb2.STATE_SERVING,
    State.DRAINING: peer_pb2.STATE_DRAINING,
}
_STATE_FROM_WIRE = {number: state for state, number in _STATE_TO_WIRE.items()}
_REACHABILITY_TO_WIRE = {
    Reachability.UNKNOWN: peer_pb2.REACHABILITY_UNSPECIFIED,
    Reachability.UNTESTED: peer_pb2.REACHABILITY_UNTESTED,
    Reachability.DIRECT: peer_pb2.REACHABILITY_DIRECT,
    Reachability.MAPPED: peer_pb2.REACHABILITY_MAPPED,
    Reachability.RELAYED: peer_pb2.REACHABILITY_RELAYED,
    Reachability.UNREACHABLE: peer_pb2.REACHABILITY_UNREACHABLE,
}
_REACHABILITY_FROM_WIRE = {number: reachability for reachability, number in _REACHABILITY_TO_WIRE.items()}


def record_to_wire(record: PeerRecord) -> peer_pb2.PeerRecord:
    message = _required_fields(record)
    by_importance = (
        peer_pb2.PeerRecord(credential=record.credential, code_signature=record.code_signature),
        peer_pb2.PeerRecord(voucher=record.machine.voucher, second_model=_second_model(record.machine.second_model).encode()),
        _sharing_fields(record.sharing),
        _placement_fields(record.placement),
        _switch_fields(record),
        peer_pb2.PeerRecord(profile=profile_to_bytes(record.placement.profile)),
        _machine_fields(record.machine),
        peer_pb2.PeerRecord(release=record.release.encode()),
        peer_pb2.PeerRecord(traffic=traffic_to_bytes(record.placement.traffic)),
        peer_pb2.PeerRecord(links=adapters_to_bytes(record.adapters)),
        peer_pb2.PeerRecord(nat_report=nat_report_to_bytes(record.nat)),
        peer_pb2.PeerRecord(layout=one_line(record.machine.layout, MAX_LINE_BYTES).encode()),
        peer_pb2.PeerRecord(resources=resources_to_bytes(record.machine.resources)),
        peer_pb2.PeerRecord(link_problem=one_line(record.machine.link_problem, MAX_LINE_BYTES).encode()),
        peer_pb2.PeerRecord(served_seconds=record.machine.served_seconds, sent_bytes=record.machine.sent_bytes),
    )
    for optional in by_importance:
        # Every peer refuses a larger record, and long addresses may leave no space.
        if message.ByteSize() + optional.ByteSize() <= MAX_RECORD_BYTES:
            message.MergeFrom(optional)
    return message


def _sharing_fields(sharing: SharingInfo) -> peer_pb2.PeerRecord:
    return peer_pb2.PeerRecord(
        shares_weights=sharing.is_on,
        is_hashing=sharing.is_hashing,
        hashed_percent=sharing.hashed_percent,
        weights_root=bytes.fromhex(sharing.root),
        gateway_drafter=_model_name(sharing.drafter.encode(errors="replace")).encode(),
        drafter_root=bytes.fromhex(sharing.drafter_root),
    )


def _switch_fields(record: PeerRecord) -> peer_pb2.PeerRecord:
    if record.switch is None:
        return peer_pb2.PeerRecord(order=record.order)
    return peer_pb2.PeerRecord(order=record.order, follows_orders=True, switch_info=switch_to_bytes(record.switch))


def _placement_fields(placement: PlacementInfo) -> peer_pb2.PeerRecord:
    next_span = placement.next_span or range(0)
    better = placement.better_split
    return peer_pb2.PeerRecord(
        layer_micros=placement.layer_seconds * 1e6,
        head_micros=placement.head_seconds * 1e6,
        reach=placement.reach,
        next_first_layer=next_span.start,
        next_end_layer=next_span.stop,
        is_ready=placement.is_ready,
        is_spare=placement.is_spare,
        layer_bytes=placement.layer_bytes,
        end_bytes=placement.end_bytes,
        model_bytes=placement.model_bytes,
        is_leaving=placement.is_leaving,
        is_speed_estimated=placement.is_estimated,
        draft_layers=placement.draft_layers,
        has_drafter=placement.has_drafter,
        drafts_ahead=placement.drafts_ahead,
        better_speed_percent=max(1, round(100 * better.speedup)) if better else 0,
        better_context=better.context if better else 0,
        orders_rebalance=placement.orders_rebalance,
    )


def _machine_fields(machine: MachineInfo) -> peer_pb2.PeerRecord:
    return peer_pb2.PeerRecord(
        name=clean_name(machine.name).encode(),
        gpu=clean_name(machine.gpu).encode(),
        memory_bytes=machine.memory_bytes,
        loaded_bytes=machine.loaded_bytes,
        bytes_to_load=machine.bytes_to_load,
        problem=machine.problem.encode(),
        served_requests=machine.served_requests,
        computed_tokens=machine.computed_tokens,
    )


def _required_fields(record: PeerRecord) -> peer_pb2.PeerRecord:
    holding, capacity = record.holding, record.capacity
    return peer_pb2.PeerRecord(
        peer=public_bytes_of(record.peer),
        swarm=record.swarm,
        sequence=record.sequence,
        ttl_seconds=record.ttl_seconds,
        protocol_versions=[record.protocol],
        addresses=map(str, record.addresses),
        role=ROLE_TO_WIRE[record.role],
        state=_STATE_TO_WIRE[record.state],
        holding=peer_pb2.Holding(
            model=holding.model[:MAX_MODEL_CHARACTERS],
            manifest_hash=bytes.fromhex(holding.manifest_hash),
            dtype=dtype_to_wire(DType(holding.dtype)),
            first_layer=holding.span.start,
            end_layer=holding.span.stop,
            num_layers=holding.num_layers,
            hidden_size=holding.hidden_size,
            vocab_size=holding.vocab_size,
            max_positions=holding.max_positions,
            fingerprint=bytes.fromhex(holding.fingerprint),
            revision=bytes.fromhex(holding.revision),
            drafter=holding.drafter,
            drafter_is_inherited=holding.drafter_is_inherited,
            activations=holding.activations,
            settings=holding.settings.encode(),
        ),
        capacity=peer_pb2.Capacity(
            free_positions=capacity.free_positions,
            total_positions=capacity.total_positions,
            frame_micros=capacity.frame_seconds * 1e6,
            node_micros=capacity.node_seconds * 1e6,
            request_positions=capacity.context_tokens,
        ),
        measured_peers=b"".join(record.round_trips),
        round_trip_micros=[min(int(seconds * 1e6), 2**32 - 1) for seconds in record.round_trips.values()],
        reachability=_REACHABILITY_TO_WIRE[record.reachability],
        relays=map(str, record.relays),
        relay_round_trip_micros=min(int(record.relay_round_trip * 1e6), 2**32 - 1),
    )


def signed_from_wire(message: peer_pb2.SignedRecord) -> SignedRecord:
    """Decode a signed record without the costly signature check. Raises the same errors as `record_from_wire`."""
    if len(message.record) > MAX_RECORD_BYTES:
        raise ProtocolError(f"a peer record has at most {MAX_RECORD_BYTES} bytes, not {len(message.record)}")
    if len(message.signature) != SIGNATURE_BYTES:
        raise ProtocolError(f"a signature has {SIGNATURE_BYTES} bytes, not {len(message.signature)}")
    try:
        said = peer_pb2.PeerRecord.FromString(message.record)
    except DecodeError:
        raise ProtocolError("a peer record is not a valid protobuf message") from None
    return SignedRecord(record_from_wire(said), message.record, message.signature)


def signed_to_wire(signed: SignedRecord, age_seconds: float) -> peer_pb2.SignedRecord:
    age_millis = min(int(age_seconds * 1e3), 2**32 - 1)
    return peer_pb2.SignedRecord(record=signed.content, signature=signed.signature, age_millis=age_millis)


def record_from_wire(said: peer_pb2.PeerRecord) -> PeerRecord:
    """Decode a peer record. Raises ProtocolError if it is malformed, and Refused if it needs a newer release.

    A peer of another protocol is incompatible: it gets no layers, takes no part in placement, and passes on no orders.
    """
    envelope = _envelope(said)
    if envelope.is_incompatible:
        return replace(envelope, unused_holding=_unused_holding(said))
    _require_known(said)
    return replace(
        envelope,
        role=_ROLE_FROM_WIRE[said.role],
        holding=NO_HOLDING if said.role == peer_pb2.ROLE_RELAY else _holding(said.holding),
        capacity=_capacity(said.capacity),
        round_trips=_round_trips(said),
        machine=_machine(said),
        placement=_placement(said),
        sharing=_sharing(said),
        order=said.order,
        switch=switch_from_bytes(said.switch_info) if said.follows_orders else None,
        adapters=adapters_from_bytes(said.links),
        nat=nat_report_from_bytes(said.nat_report),
    )


def _envelope(said: peer_pb2.PeerRecord) -> PeerRecord:
    """Decode the fields that mean the same in every protocol, as the record of a peer without a model."""
    _require_counts(said)
    try:
        peer = peer_id_of(said.peer)
        addresses = tuple(map(Address.parse, said.addresses))
        relays = tuple(map(Address.parse, said.relays))
    except UsageError as error:
        raise ProtocolError(f"a peer record is malformed: {error}") from None
    if any(address.port == 0 or address.is_unspecified for address in (*addresses, *relays)):
        raise ProtocolError("a peer record names an address that cannot be dialled")
    if not (said.sequence and 1 <= said.ttl_seconds <= MAX_TTL_SECONDS and all(said.protocol_versions)):
        raise ProtocolError("a peer record has an invalid sequence number, TTL or protocol version")
    return PeerRecord(
        peer=peer,
        swarm=said.swarm,
        sequence=said.sequence,
        ttl_seconds=said.ttl_seconds,
        protocol=max(said.protocol_versions),
        addresses=addresses,
        role=Role.RELAY,
        state=_STATE_FROM_WIRE.get(said.state, State.SERVING),
        holding=NO_HOLDING,
        capacity=Capacity(0, 0),
        reachability=_REACHABILITY_FROM_WIRE.get(said.reachability, Reachability.UNKNOWN),
        relays=relays,
        relay_round_trip=said.relay_round_trip_micros / 1e6,
        machine=MachineInfo(name=_name(said.name), voucher=_voucher(said)),
        credential=said.credential,
        code_signature=said.code_signature,
        release=clean_release(said.release.decode(errors="replace")),
    )


def _unused_holding(said: peer_pb2.PeerRecord) -> Holding:
    """Decode the layers of an incompatible peer. Its protocol may state them otherwise, so no error is raised."""
    with suppress(ProtocolError, Refused):
        _require_known(said)
        if said.role == peer_pb2.ROLE_TARGET:
            return _holding(said.holding)
    return NO_HOLDING


def with_listed_figures(record: PeerRecord) -> PeerRecord:
    """Return a node's own record with its times and placement as its peers decode them, rounded and cut to size."""
    said = record_to_wire(record)
    return replace(record, capacity=_capacity(said.capacity), round_trips=_round_trips(said), placement=_placement(said))


def handles_from_wire(column: bytes) -> tuple[Handle, ...]:
    """Split concatenated peer handles. Raises ProtocolError for a partial or duplicate handle."""
    if len(column) % HANDLE_BYTES:
        raise ProtocolError(f"a column of peers has {len(column)} bytes, no multiple of {HANDLE_BYTES}")
    cuts = range(0, len(column), HANDLE_BYTES)
    handles = tuple(Handle(column[cut : cut + HANDLE_BYTES]) for cut in cuts)
    if len(set(handles)) < len(handles):
        raise ProtocolError("a column of peers names one twice")
    return handles


def _require_counts(said: peer_pb2.PeerRecord) -> None:
    if not 1 <= len(said.addresses) <= MAX_ADDRESSES or max(map(len, said.addresses)) > MAX_ADDRESS_CHARACTERS:
        raise ProtocolError(f"a peer record names 1 to {MAX_ADDRESSES} addresses, each of limited length")
    if len(said.relays) > MAX_RELAYS or max(map(len, said.relays), default=0) > MAX_ADDRESS_CHARACTERS:
        raise ProtocolError(f"a peer record names at most {MAX_RELAYS} relays, each of limited length")
    if not 1 <= len(said.protocol_versions) <= MAX_VERSIONS:
        raise ProtocolError(f"a peer record names 1 to {MAX_VERSIONS} protocols, not {len(said.protocol_versions)}")
    if len(said.swarm) > MAX_SWARM_BYTES:
        raise ProtocolError(f"a swarm id has at most {MAX_SWARM_BYTES} bytes, not {len(said.swarm)}")
    measured = len(said.round_trip_micros)
    if measured > MAX_ROUND_TRIPS or len(said.measured_peers) != measured * HANDLE_BYTES:
        raise ProtocolError(f"a peer record has at most {MAX_ROUND_TRIPS} round trips, each with its peer")


def _require_known(said: peer_pb2.PeerRecord) -> None:
    known = said.role in _ROLE_FROM_WIRE and said.state in _STATE_FROM_WIRE
    if not known or said.holding.dtype not in stage_pb2.DataType.values():
        raise Refused("a peer record has a role, a state or a type that this release does not know", "update DSD")
    if said.holding.num_layers > MAX_LAYERS:  # Not a ProtocolError, since a later release may forward such records.
        raise Refused(f"a peer record describes a model of more than {MAX_LAYERS} layers", "update DSD")


def _holding(said: peer_pb2.Holding) -> Holding:
    if len(said.model) > MAX_MODEL_CHARACTERS or not said.model.isprintable():
        raise ProtocolError(f"a model's name has at most {MAX_MODEL_CHARACTERS} characters, all of them printable")
    if len(said.drafter) > MAX_MODEL_CHARACTERS or not (said.drafter.isascii() and said.drafter.isprintable()):
        raise ProtocolError(f"a drafter's name has at most {MAX_MODEL_CHARACTERS} characters, all of them printable ASCII")
    if len(said.manifest_hash) != HASH_BYTES:
        raise ProtocolError(f"a manifest hash has {HASH_BYTES} bytes, not {len(said.manifest_hash)}")
    if len(said.fingerprint) not in (0, HASH_BYTES) or len(said.revision) not in (0, COMMIT_BYTES):
        raise ProtocolError(f"a fingerprint has {HASH_BYTES} bytes, and a revision {COMMIT_BYTES}")
    has_layers = said.first_layer < said.end_layer <= said.num_layers
    if not (has_layers and said.hidden_size and said.vocab_size and said.max_positions):
        raise ProtocolError("a peer record describes an invalid span")
    return Holding(
        model=said.model,
        manifest_hash=said.manifest_hash.hex(),
        dtype=dtype_from_wire(said.dtype).value,
        span=range(said.first_layer, said.end_layer),
        num_layers=said.num_layers,
        hidden_size=said.hidden_size,
        vocab_size=said.vocab_size,
        max_positions=said.max_positions,
        fingerprint=said.fingerprint.hex(),
        revision=said.revision.hex(),
        drafter=said.drafter,
        drafter_is_inherited=said.drafter_is_inherited,
        activations=said.activations,
        settings=settings_from_wire(said.settings),
    )


def _capacity(said: peer_pb2.Capacity) -> Capacity:
    if said.free_positions > said.total_positions:
        raise ProtocolError("a peer record has more free KV capacity than total capacity")
    if not (0 <= said.frame_micros < math.inf and 0 <= said.node_micros < math.inf):
        raise ProtocolError("a peer record has a negative or non-finite compute time")
    seconds = said.frame_micros / 1e6, said.node_micros / 1e6
    return Capacity(said.free_positions, said.total_positions, *seconds, min(said.request_positions, said.total_positions))


def _placement(said: peer_pb2.PeerRecord) -> PlacementInfo:
    """Decode the placement fields. If one is invalid, all are ignored. Without a profile, the peer keeps its span."""
    num_layers = said.holding.num_layers
    has_times = 0 <= said.layer_micros < math.inf and 0 <= said.head_micros < math.inf
    has_reach = len(said.reach) in (0, num_layers) and len(said.reach) <= MAX_REACH_LAYERS
    has_span = not said.next_end_layer or said.next_first_layer < said.next_end_layer <= num_layers
    if not (has_times and has_reach and has_span):
        return PlacementInfo()
    profile = profile_from_bytes(said.profile)
    return PlacementInfo(
        layer_seconds=said.layer_micros / 1e6,
        head_seconds=said.head_micros / 1e6,
        reach=said.reach if profile else b"",
        next_span=range(said.next_first_layer, said.next_end_layer) or None,
        is_ready=said.is_ready,
        is_spare=said.is_spare,
        layer_bytes=said.layer_bytes,
        end_bytes=said.end_bytes,
        model_bytes=said.model_bytes,
        is_leaving=said.is_leaving,
        profile=profile,
        is_estimated=said.is_speed_estimated,
        traffic=traffic_from_bytes(said.traffic),
        draft_layers=said.draft_layers if 0 <= said.draft_layers <= num_layers else 0.0,
        has_drafter=said.has_drafter,
        drafts_ahead=said.drafts_ahead,
        better_split=BetterSplit(said.better_speed_percent / 100, said.better_context) if said.better_speed_percent else None,
        orders_rebalance=said.orders_rebalance,
    )


def _sharing(said: peer_pb2.PeerRecord) -> SharingInfo:
    root, drafter_root = (each.hex() if len(each) == HASH_BYTES else "" for each in (said.weights_root, said.drafter_root))
    drafter, percent = _model_name(said.gateway_drafter), min(said.hashed_percent, 100)
    return SharingInfo(said.shares_weights, said.is_hashing, root, drafter, drafter_root, percent)


def _model_name(said: bytes) -> str:
    """Decode the name of a hub model. An invalid one gives ""."""
    is_valid = len(said) <= MAX_MODEL_CHARACTERS and said.isascii() and said.decode().isprintable()
    return said.decode() if is_valid else ""


def _machine(said: peer_pb2.PeerRecord) -> MachineInfo:
    return MachineInfo(
        name=_name(said.name),
        gpu=_name(said.gpu),
        memory_bytes=said.memory_bytes,
        loaded_bytes=min(said.loaded_bytes, said.bytes_to_load),
        bytes_to_load=said.bytes_to_load,
        problem=_name(said.problem),
        served_requests=said.served_requests,
        computed_tokens=said.computed_tokens,
        served_seconds=said.served_seconds,
        sent_bytes=said.sent_bytes,
        layout=_line(said.layout),
        second_model=_second_model(said.second_model[: 4 * MAX_MODEL_CHARACTERS].decode(errors="ignore")),
        voucher=_voucher(said),
        resources=resources_from_bytes(said.resources),
        link_problem=_line(said.link_problem),
    )


def _voucher(said: peer_pb2.PeerRecord) -> bytes:
    return said.voucher if len(said.voucher) == VOUCHER_BYTES else b""


def _line(said: bytes) -> str:
    return one_line(said[:MAX_LINE_BYTES].decode(errors="ignore"), MAX_LINE_BYTES)


def _second_model(name: str) -> str:
    """Cut a name as the second node cuts that of its `Holding`."""
    return "".join(filter(str.isprintable, name))[:MAX_MODEL_CHARACTERS]


def _name(said: bytes) -> str:
    return clean_name(said[:MAX_NAME_BYTES].decode(errors="ignore")) if said else ""


def _round_trips(said: peer_pb2.PeerRecord) -> dict[Handle, float]:
    return dict(zip(handles_from_wire(said.measured_peers), (micros / 1e6 for micros in said.round_trip_micros), strict=True))
