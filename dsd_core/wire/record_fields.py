"""Converts a peer record's resources, traffic figures and NAT report to and from bytes. Invalid ones count as absent."""

import math
import re
from dataclasses import asdict, fields
from typing import Any

from google.protobuf.message import DecodeError, Message

from dsd_core.membership.ids import HANDLE_BYTES, Handle
from dsd_core.membership.nat_report import MAX_REPORTED_PEERS, NatReport, Saturation
from dsd_core.membership.resources import MAX_GPUS, GpuResources, Resources
from dsd_core.membership.traffic import MAX_DISTANT_PEERS, Traffic
from dsd_core.wire.links import MAX_PORT
from dsd_core.wire.v1 import peer_pb2

MAX_UINT32 = 2**32 - 1
MAX_SESSIONS = 128
_WORD = re.compile(r"[\w:]{1,32}", re.ASCII)


def resources_to_bytes(resources: Resources | None) -> bytes:
    if resources is None:
        return b""
    values = asdict(resources) | {"context_length": min(resources.context_length, MAX_UINT32)}
    values["gpus"] = [peer_pb2.Resources.Gpu(**gpu) for gpu in values["gpus"]]
    return peer_pb2.Resources(**values).SerializeToString(deterministic=True)


def resources_from_bytes(content: bytes) -> Resources | None:
    try:
        said = peer_pb2.Resources.FromString(content)
    except DecodeError:
        return None
    has_workload = 1 <= said.min_sessions <= said.sessions <= MAX_SESSIONS
    names = [gpu.name for gpu in said.gpus[: MAX_GPUS + 1]]
    has_gpus = len(set(names)) == len(names) <= MAX_GPUS
    if not (has_workload and has_gpus and all(map(_WORD.fullmatch, [*names, said.kv_cache_type]))):
        return None
    gpus = tuple(GpuResources(**_values_of(gpu, GpuResources)) for gpu in said.gpus)
    return Resources(**_values_of(said, Resources) | {"gpus": gpus})


def _values_of(said: Message, kind: type) -> dict[str, Any]:
    """Return a message's values for the fields of a dataclass. An optional one that is absent is None."""

    def value_of(name: str) -> Any:
        is_absent = said.DESCRIPTOR.fields_by_name[name].has_presence and not said.HasField(name)
        return None if is_absent else getattr(said, name)

    return {field.name: value_of(field.name) for field in fields(kind)}


def traffic_to_bytes(traffic: Traffic | None) -> bytes:
    if traffic is None:
        return b""
    return peer_pb2.Traffic(
        peers=b"".join(traffic.row_seconds),
        row_micros=map(_micros, traffic.row_seconds.values()),
        usual_row_micros=_micros(traffic.usual_row_seconds),
        cache_seconds=min(round(traffic.cache_seconds), MAX_UINT32),
        has_user=traffic.has_user,
    ).SerializeToString(deterministic=True)


def traffic_from_bytes(content: bytes) -> Traffic | None:
    try:
        said = peer_pb2.Traffic.FromString(content)
    except DecodeError:
        return None
    count = len(said.row_micros)
    if not said.usual_row_micros or count > MAX_DISTANT_PEERS or len(said.peers) != count * HANDLE_BYTES:
        return None
    peers = (Handle(said.peers[cut : cut + HANDLE_BYTES]) for cut in range(0, len(said.peers), HANDLE_BYTES))
    row_seconds = {peer: micros / 1e6 for peer, micros in zip(peers, said.row_micros, strict=True)}
    return Traffic(row_seconds, said.usual_row_micros / 1e6, float(said.cache_seconds), said.has_user)


def _micros(seconds: float) -> int:
    return min(max(1, round(seconds * 1e6)), MAX_UINT32)


def nat_report_to_bytes(report: NatReport) -> bytes:
    message = peer_pb2.NatReport(direct_peers=b"".join(report.direct), relayed_peers=b"".join(report.relayed))
    if report.saturation:
        message.saturated_port, message.saturated_megabits = report.saturation.port, report.saturation.megabits
    return message.SerializeToString(deterministic=True)


def nat_report_from_bytes(content: bytes) -> NatReport:
    try:
        said = peer_pb2.NatReport.FromString(content)
    except DecodeError:
        return NatReport()
    is_saturated = 0 < said.saturated_port <= MAX_PORT and 0 < said.saturated_megabits < math.inf
    saturation = Saturation(said.saturated_port, said.saturated_megabits) if is_saturated else None
    return NatReport(_handles(said.direct_peers), _handles(said.relayed_peers), saturation)


def _handles(column: bytes) -> tuple[Handle, ...]:
    cuts = range(0, len(column) - HANDLE_BYTES + 1, HANDLE_BYTES)[:MAX_REPORTED_PEERS]
    return tuple(Handle(column[cut : cut + HANDLE_BYTES]) for cut in cuts)
