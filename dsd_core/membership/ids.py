"""Peer ids and their short handles, derived from Ed25519 public keys."""

import base64
import re
from functools import lru_cache
from typing import NewType

from dsd_core.errors import UsageError

PeerId = NewType("PeerId", str)
"""A peer's public key, in base32: 52 characters."""

Handle = NewType("Handle", bytes)
"""The first 80 bits of a peer's public key. A handle identifies a peer within a swarm, but does not authenticate it."""

HANDLE_BYTES = 10
"""The length of a peer's handle on the wire, in bytes."""
_HANDLE_CHARACTERS = 16
"""The length of a handle in base32 characters, at five bits each."""
_CACHED_KEYS = 1024
"""Routing and opening a request need its stages' keys many times, and base32 is decoded in Python."""
_CACHED_HANDLES = 8192
"""A node needs the handle of every member several times a second. This is twice as many members as it keeps."""

_PEER_ID_PATTERN = re.compile(r"[a-z2-7]{52}")
_FIELD = 2**255 - 19
"""The prime of Ed25519's field."""
# With a small-order point as the key, anyone can forge a signature that is valid for at least one message in eight.
_SMALL_ORDER_KEYS = frozenset(
    {
        0,
        1,
        _FIELD - 1,
        0x05FC536D880238B13933C6D305ACDFD5F098EFF289F4C345B027B2C28F95E826,
        0x7A03AC9277FDC74EC6CC392CFA53202A0F67100D760B3CBA4FD84D3D706A17C7,
    }
)


def parse_peer_id(text: str) -> PeerId:
    """Validate `text` as a peer id.

    Raise UsageError unless it is the canonical encoding of a valid key: a second encoding would let a peer evade a ban.
    """
    if _PEER_ID_PATTERN.fullmatch(text):
        public_key = base64.b32decode(text.upper() + "====")
        if _is_valid_key(public_key) and _to_base32(public_key) == text:
            return PeerId(text)
    raise UsageError(f"{text[:60]!r} is not a peer id, which has 52 characters of a-z and 2-7", "copy the whole of it")


def peer_id_of(public_key: bytes) -> PeerId:
    """Return the peer id of a raw 32-byte Ed25519 key. Raise UsageError for a malformed or small-order key."""
    return parse_peer_id(_to_base32(public_key))


@lru_cache(maxsize=_CACHED_KEYS)
def public_bytes_of(peer: PeerId) -> bytes:
    """Return the peer's raw 32-byte public key. Raise UsageError for an invalid id."""
    return base64.b32decode(parse_peer_id(peer).upper() + "====")


@lru_cache(maxsize=_CACHED_HANDLES)
def handle_of(peer: PeerId) -> Handle:
    return Handle(base64.b32decode(peer[:_HANDLE_CHARACTERS].upper()))


def _is_valid_key(public_key: bytes) -> bool:
    height = int.from_bytes(public_key, "little") & (2**255 - 1)  # The top bit is the sign of the other coordinate.
    return height < _FIELD and height not in _SMALL_ORDER_KEYS


def _to_base32(public_key: bytes) -> str:
    return base64.b32encode(public_key).decode().rstrip("=").lower()
