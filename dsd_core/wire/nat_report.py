"""Converts a peer's NatReport to and from bytes. Invalid parts are left out."""

import math

from google.protobuf.message import DecodeError

from dsd_core.membership.ids import HANDLE_BYTES, Handle
from dsd_core.membership.nat_report import MAX_REPORTED_PEERS, NatReport, Saturation
from dsd_core.wire.links import MAX_PORT
from dsd_core.wire.v1 import peer_pb2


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
