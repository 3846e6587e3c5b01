"""Converts the founder's orders, and nodes' answers to them, to and from bytes. Invalid bytes decode to None."""

import math
from contextlib import suppress

from google.protobuf.message import DecodeError

from dsd_core.errors import UsageError
from dsd_core.membership.ids import peer_id_of, public_bytes_of
from dsd_core.membership.orders import Order, OrderedModel, SwitchInfo
from dsd_core.model_settings import ModelSettings
from dsd_core.wire.hidden import DType
from dsd_core.wire.profiles import profile_from_bytes, profile_to_bytes
from dsd_core.wire.v1 import peer_pb2

# These limits keep a record with an order and an answer below the size that peers accept.
MAX_NAME_BYTES = 128
MAX_ASKER_BYTES = 48
MAX_ERROR_BYTES = 300
MAX_REACH_LAYERS = 128


def order_to_bytes(order: Order) -> bytes:
    return peer_pb2.Order(
        founder=public_bytes_of(order.founder),
        proof=order.proof,
        sequence=order.sequence,
        current=model_to_wire(order.current),
        proposed=model_to_wire(order.proposed) if order.proposed else None,
        is_stored_only=order.is_stored_only,
        switched_by=asker_line(order.switched_by),
    ).SerializeToString(deterministic=True)


def order_from_bytes(content: bytes) -> Order | None:
    """Decode an order without checking its signature."""
    with suppress(DecodeError, UsageError, ValueError):
        said = peer_pb2.Order.FromString(content)
        proposed = model_from_wire(said.proposed) if said.HasField("proposed") else None
        current = model_from_wire(said.current)
        founder, switched_by = peer_id_of(said.founder), asker_line(said.switched_by)
        return Order(founder, said.proof, said.sequence, current, proposed, said.is_stored_only, switched_by)
    return None


def switch_to_bytes(info: SwitchInfo) -> bytes:
    return peer_pb2.SwitchInfo(
        sequence=info.sequence,
        reach=info.reach,
        layer_micros=info.layer_seconds * 1e6,
        head_micros=info.head_seconds * 1e6,
        first_layer=info.span.start,
        end_layer=info.span.stop,
        is_ready=info.is_ready,
        loaded_bytes=info.loaded_bytes,
        bytes_to_load=info.bytes_to_load,
        error=one_line(info.error, MAX_ERROR_BYTES),
        exit_code=info.exit_code,
        profile=profile_to_bytes(info.profile),
    ).SerializeToString(deterministic=True)


def switch_from_bytes(content: bytes) -> SwitchInfo | None:
    try:
        said = peer_pb2.SwitchInfo.FromString(content)
    except DecodeError:
        return None
    has_times = 0 <= said.layer_micros < math.inf and 0 <= said.head_micros < math.inf
    if not (has_times and said.first_layer <= said.end_layer <= len(said.reach) <= MAX_REACH_LAYERS):
        return None
    profile = profile_from_bytes(said.profile)
    return SwitchInfo(
        sequence=said.sequence,
        reach=said.reach if profile else b"",
        layer_seconds=said.layer_micros / 1e6,
        head_seconds=said.head_micros / 1e6,
        span=range(said.first_layer, said.end_layer) if profile else range(0),
        is_ready=said.is_ready,
        loaded_bytes=min(said.loaded_bytes, said.bytes_to_load),
        bytes_to_load=said.bytes_to_load,
        error=one_line(said.error, MAX_ERROR_BYTES),
        exit_code=said.exit_code,
        profile=profile,
    )


def model_to_wire(model: OrderedModel) -> peer_pb2.OrderedModel:
    return peer_pb2.OrderedModel(
        name=one_line(model.name, MAX_NAME_BYTES),
        manifest_hash=bytes.fromhex(model.manifest_hash),
        fingerprint=bytes.fromhex(model.fingerprint),
        revision=bytes.fromhex(model.revision),
        dtype=model.dtype,
        weights_root=bytes.fromhex(model.weights_root),
        settings=model.settings.encode(),
    )


def model_from_wire(said: peer_pb2.OrderedModel) -> OrderedModel:
    """Parse an ordered model. Raises ValueError if a hash has the wrong length, or the dtype is unknown."""
    has_hashes = len(said.manifest_hash) == 32 and {len(said.fingerprint), len(said.weights_root)} <= {0, 32}
    if not (has_hashes and len(said.revision) in (0, 20)):
        raise ValueError("an ordered model has a hash of the wrong length")
    return OrderedModel(
        name=one_line(said.name, MAX_NAME_BYTES),
        manifest_hash=said.manifest_hash.hex(),
        fingerprint=said.fingerprint.hex(),
        revision=said.revision.hex(),
        dtype=DType(said.dtype).value,
        weights_root=said.weights_root.hex(),
        settings=settings_from_wire(said.settings),
    )


def settings_from_wire(said: bytes) -> str:
    """Decode a model's settings. Invalid ones, or those of a later release, give "", with which no file has the stated hash."""
    return str(ModelSettings.parse(said.decode(errors="replace")).in_force()) if said else ""


def asker_line(text: str) -> str:
    """Return who has asked for a switch, as an order can hold it."""
    return one_line(text, MAX_ASKER_BYTES)


def one_line(text: str, max_bytes: int) -> str:
    """Return the start of `text`, with spaces in place of control characters."""
    visible = "".join(character if character.isprintable() else " " for character in text[:max_bytes])
    return visible.encode()[:max_bytes].decode(errors="ignore")
