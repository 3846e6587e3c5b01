"""Join tokens: pasteable strings with the addresses and ids of a swarm's seed peers.

    "dsd1" base64url( field* checksum )        field = kind (1 byte)  length (2 bytes)  value

Later releases may add fields. A reader skips an unknown field of an odd kind, and refuses one of an even kind. A seed's further
addresses follow it in fields of an odd kind, and an invitation is of an even kind. A public swarm's host is of an odd kind: a
version byte, and its public key.
"""

import base64
import binascii
import hashlib
import re
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from itertools import groupby

from dsd_core.address import Address
from dsd_core.errors import UsageError
from dsd_core.membership.ids import PeerId, peer_id_of, public_bytes_of
from dsd_core.network.access.invitation import Invitation

MAX_CHARACTERS = 2048
"""Maximum length of a join token. Longer ones are hard to paste, so trailing seeds are dropped."""
MAX_SEEDS = 16
"""Maximum number of seed peers in a join token."""
MAX_ADDRESSES_PER_SEED = 4
"""The three addresses of a peer's record, and one more at which it was reached."""
SWARM_BYTES = range(1, 65)
SECRET_BYTES = range(16, 65)

_PREFIX = "dsd1"
_SPELLING = re.compile(rf"{_PREFIX}[A-Za-z0-9_-]+")
_FOREIGN = re.compile(r"[^A-Za-z0-9_-]+")
_HOST = re.compile(r"dsd[0-9]*([.-][a-z0-9.-]+)?")
"""A host that is named after the program, such as dsd-1 or dsd.example.org."""
_QUOTES = " \t\r\n\"'`<>()"
_KEY_BYTES = 32
"""Bytes of an Ed25519 public key."""
_CHECKSUM_BYTES = 6
"""Length in bytes of the checksum that detects a mistyped or truncated join token."""

_SEED, _SWARM, _SECRET, _FURTHER_ADDRESS, _INVITATION, _HOST_KEY = 0, 2, 4, 5, 6, 7
"""Type codes of a join token's fields."""
_HOST_VERSION = b"\x01"


@dataclass(frozen=True, slots=True)
class JoinToken:
    """The seed peers and credentials needed to join a swarm. Construction raises UsageError for invalid values."""

    seeds: tuple[tuple[Address, PeerId], ...]
    """A peer with several addresses has consecutive entries, the preferred one first."""
    swarm: bytes | None = None
    """The swarm id, or None for the public swarm."""
    secret: bytes | None = field(default=None, repr=False)
    """A private swarm's shared secret, readable by anyone who sees the token."""
    invitation: Invitation | None = None
    """One person's invitation. Such a token may name no seeds."""
    host: PeerId | None = None
    """The key that signs a public swarm's orders and revocations."""

    def __post_init__(self) -> None:
        for address, peer in self.seeds:
            public_bytes_of(peer)
            if Address.parse(str(address)).port == 0:
                raise UsageError(f"{address} cannot be dialled", "name the port that the peer listens on")
        peers = sum(kind == _SEED for kind, _ in self._seed_fields())
        if peers > MAX_SEEDS or not (peers or self.invitation):
            raise UsageError(f"a join token names 1 to {MAX_SEEDS} peers, not {peers}")
        _require_length(self.swarm, SWARM_BYTES, "swarm id")
        _require_length(self.secret, SECRET_BYTES, "secret")

    @staticmethod
    def looks_like_one(text: str) -> bool:
        """Return whether `text` looks like a join token rather than an address or a host name."""
        return text.strip(_QUOTES).lower().startswith("dsd") and ":" not in text and not _HOST.fullmatch(text)

    def encode(self) -> str:
        """Encode the token, dropping trailing seeds until it fits. Raises UsageError if it is too long with a single seed."""
        fields = list(self._seed_fields())
        fields += [(kind, value) for kind, value in ((_SWARM, self.swarm), (_SECRET, self.secret)) if value is not None]
        fields += [(_INVITATION, self.invitation.encode())] if self.invitation else []
        fields += [(_HOST_KEY, _HOST_VERSION + public_bytes_of(self.host))] if self.host else []
        payload = b"".join(bytes([kind]) + len(value).to_bytes(2, "big") + value for kind, value in fields)
        text = _to_text(payload + _checksum(payload))
        if len(text) <= MAX_CHARACTERS:
            return text
        if len(self.seeds) == 1:
            raise UsageError(f"a join token of {len(text)} characters is too long", "give the peer a shorter name")
        return replace(self, seeds=self.seeds[:-1]).encode()

    def _seed_fields(self) -> Iterator[tuple[int, bytes]]:
        for peer, seeds in groupby(self.seeds, key=lambda seed: seed[1]):
            listed: list[Address] = []
            for address, _ in seeds:
                if listed and address not in listed and len(listed) < MAX_ADDRESSES_PER_SEED:
                    listed.append(address)
                    yield _FURTHER_ADDRESS, str(address).encode()
                else:
                    listed = [address]
                    yield _SEED, public_bytes_of(peer) + str(address).encode()

    @classmethod
    def decode(cls, text: str) -> "JoinToken":
        """Parse a join token, ignoring whitespace inserted by mail clients or terminals.

        Raises UsageError if the token is miscopied, malformed or from a newer release.
        """
        seeds: list[tuple[Address, PeerId]] = []
        single: dict[int, bytes] = {}
        for kind, value in _fields(_payload("".join(text.split()))):
            if kind == _SEED:
                seeds.append((_address(value[_KEY_BYTES:]), peer_id_of(value[:_KEY_BYTES])))
            elif kind == _FURTHER_ADDRESS and seeds:
                seeds.append((_address(value), seeds[-1][1]))
            elif kind in (_SWARM, _SECRET, _INVITATION, _HOST_KEY) and kind not in single:
                single[kind] = value
            elif kind % 2 == 0:
                raise UsageError("the join token is of a newer release", "update DSD, or ask for another token")
        invitation = Invitation.decode(single[_INVITATION]) if _INVITATION in single else None
        return cls(tuple(seeds), single.get(_SWARM), single.get(_SECRET), invitation, _host(single.get(_HOST_KEY, b"")))


def _host(value: bytes) -> PeerId | None:
    """A later version is skipped, like any unknown field of an odd kind."""
    return peer_id_of(value[1:]) if value[:1] == _HOST_VERSION else None


def _payload(text: str) -> bytes:
    if text.startswith(_PREFIX) and (foreign := _FOREIGN.search(text)):
        where = "behind" if _FOREIGN.fullmatch(text[foreign.start() :]) else "in"
        raise UsageError(f"there is {foreign[0][:10]!r} {where} the join token, which no token has", "leave it out")
    if len(text) > MAX_CHARACTERS or not _SPELLING.fullmatch(text):
        raise UsageError(f"{text[:20]!r} does not begin a join token of this release, such as {_PREFIX}AbC...", "copy it again")
    encoded = text.removeprefix(_PREFIX)
    try:
        whole = base64.urlsafe_b64decode(encoded + "=" * (-len(encoded) % 4))
    except binascii.Error:
        whole = b""
    payload, checksum = whole[:-_CHECKSUM_BYTES], whole[-_CHECKSUM_BYTES:]
    if checksum != _checksum(payload) or _to_text(whole) != text:
        raise UsageError("the join token is cut short or mistyped", "copy the whole of it again")
    return payload


def _fields(payload: bytes) -> Iterator[tuple[int, bytes]]:
    while payload:
        length = int.from_bytes(payload[1:3], "big")
        value, rest = payload[3 : 3 + length], payload[3 + length :]
        if len(payload) < 3 + length:
            raise UsageError("the join token has a truncated field", "ask for another")
        yield payload[0], value
        payload = rest


def _address(value: bytes) -> Address:
    try:
        return Address.parse(value.decode("ascii"))
    except UnicodeDecodeError:
        raise UsageError("the join token has an invalid address", "ask for another") from None


def _checksum(payload: bytes) -> bytes:
    return hashlib.sha256(b"dsd-join-v1:" + payload).digest()[:_CHECKSUM_BYTES]


def _to_text(whole: bytes) -> str:
    return _PREFIX + base64.urlsafe_b64encode(whole).decode().rstrip("=")


def _require_length(value: bytes | None, lengths: range, what: str) -> None:
    if value is not None and len(value) not in lengths:
        raise UsageError(f"a {what} has {lengths.start} to {lengths.stop - 1} bytes, not {len(value)}")
