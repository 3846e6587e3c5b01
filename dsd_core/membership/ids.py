"""The names of peers."""

import base64
import re
from typing import NewType

from dsd_core.errors import UsageError

PeerId = NewType("PeerId", str)
"""A peer's public key, in base32: 52 characters."""

Handle = NewType("Handle", bytes)
"""The first 80 bits of a peer's key, which tell the peers of one swarm apart. Proof of nothing."""

HANDLE_BYTES = 10
"""Bytes of a peer's short name on the wire."""
_HANDLE_CHARACTERS = 16
"""Characters that spell them, five bits each."""

_SPELLING = re.compile(r"[a-z2-7]{52}")
_FIELD = 2**255 - 19
"""The prime of Ed25519's field."""
# Points of small order: under such a key a signature that anybody can write down fits every message, or every eighth.
_NOBODYS_KEYS = frozenset(
    {
        0,
        1,
        _FIELD - 1,
        0x05FC536D880238B13933C6D305ACDFD5F098EFF289F4C345B027B2C28F95E826,
        0x7A03AC9277FDC74EC6CC392CFA53202A0F67100D760B3CBA4FD84D3D706A17C7,
    }
)


def parse_peer_id(text: str) -> PeerId:
    """Raises UsageError unless `text` is the only spelling of somebody's key: a second one would walk around a ban."""
    if _SPELLING.fullmatch(text):
        public_key = base64.b32decode(text.upper() + "====")
        if _is_somebodys(public_key) and _spelt(public_key) == text:
            return PeerId(text)
    raise UsageError(f"{text[:60]!r} is not a peer id, which has 52 characters of a-z and 2-7; copy the whole of it")


def peer_id_of(public_key: bytes) -> PeerId:
    """The id of a raw Ed25519 key of 32 bytes. Raises UsageError for a key that is not one, or is nobody's."""
    return parse_peer_id(_spelt(public_key))


def public_bytes_of(peer: PeerId) -> bytes:
    """The raw key of 32 bytes. Raises UsageError."""
    return base64.b32decode(parse_peer_id(peer).upper() + "====")


def handle_of(peer: PeerId) -> Handle:
    return Handle(base64.b32decode(peer[:_HANDLE_CHARACTERS].upper()))


def _is_somebodys(public_key: bytes) -> bool:
    height = int.from_bytes(public_key, "little") & (2**255 - 1)  # The top bit is the sign of the other coordinate.
    return height < _FIELD and height not in _NOBODYS_KEYS


def _spelt(public_key: bytes) -> str:
    return base64.b32encode(public_key).decode().rstrip("=").lower()
