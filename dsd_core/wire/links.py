"""Converts a peer's adapters to and from bytes. Invalid ones are left out."""

from collections.abc import Sequence
from contextlib import suppress
from ipaddress import IPv4Interface

from google.protobuf.message import DecodeError

from dsd_core.membership.ids import HANDLE_BYTES, Handle
from dsd_core.membership.links import MAX_ADAPTER_PEERS, MAX_ADAPTERS, Adapter, Link, LinkKind
from dsd_core.wire.v1 import peer_pb2

MAX_PORT = 65535


def adapters_to_bytes(adapters: Sequence[Adapter]) -> bytes:
    links = (
        peer_pb2.Links.Link(
            ip=each.interface.ip.packed,
            prefix_length=each.interface.network.prefixlen,
            port=each.port,
            kind=each.link.kind.value,
            megabits=each.link.megabits,
            peers=b"".join(each.peers),
        )
        for each in adapters
    )
    return peer_pb2.Links(links=links).SerializeToString(deterministic=True)


def adapters_from_bytes(content: bytes) -> tuple[Adapter, ...]:
    try:
        said = peer_pb2.Links.FromString(content)
    except DecodeError:
        return ()
    adapters = []
    for link in said.links[:MAX_ADAPTERS]:
        with suppress(ValueError):
            adapters.append(_adapter(link))
    return tuple(adapters)


def _adapter(said: peer_pb2.Links.Link) -> Adapter:
    """Parse an adapter. Raises ValueError for an unknown kind, or an address that cannot be dialled."""
    interface = IPv4Interface((said.ip, said.prefix_length))
    if not 0 < said.port <= MAX_PORT or interface.ip.is_loopback or interface.ip.is_unspecified:
        raise ValueError("an adapter's address cannot be dialled")
    cuts = range(0, len(said.peers) - HANDLE_BYTES + 1, HANDLE_BYTES)[:MAX_ADAPTER_PEERS]
    peers = tuple(Handle(said.peers[cut : cut + HANDLE_BYTES]) for cut in cuts)
    return Adapter(interface, Link(LinkKind(said.kind), said.megabits), said.port, peers)
