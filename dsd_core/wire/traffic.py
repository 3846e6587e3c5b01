"""Converts a peer's traffic figures to and from bytes. Invalid ones count as absent."""

from google.protobuf.message import DecodeError

from dsd_core.membership.ids import HANDLE_BYTES, Handle
from dsd_core.membership.traffic import MAX_DISTANT_PEERS, Traffic
from dsd_core.wire.v1 import peer_pb2

MAX_UINT32 = 2**32 - 1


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
