"""Invitations: the founder's permission for one person to use a private swarm, or also to serve it.

    grant      = version (1 byte)  founder's key (32)  founder's proof (16)  invitation's key (32)  may serve (1)  name
    invitation = the invitation's private key (32)     the founder's signature (64)  grant
    credential = that key's signature of a peer id (64)  the founder's signature (64)  grant

The invitation is secret. With it each machine of that person makes a credential for its own key. A credential is public, since
it is useless without that key, and any member can verify it while the founder is off.
"""

import hashlib
import re
import struct
import unicodedata
from dataclasses import dataclass, field
from functools import lru_cache
from typing import TypeAlias

from dsd_core.errors import UsageError
from dsd_core.membership.ids import PeerId, peer_id_of, public_bytes_of
from dsd_core.network.identity import Identity, verify
from dsd_core.system.pasted_text import without_invisible

VERSION = 1
FOUNDER_NAME = "founder"
"""The name in the invitation that the founder gives to itself."""
MAX_NAME_CHARACTERS, MAX_NAME_BYTES = 32, 64
SIGNATURE_BYTES = 64
_KEY_BYTES = 32
_GRANT = struct.Struct(">B32s16s32s?")
_NAME = re.compile(r"[^\W_][\w.-]*")
_GRANT_DOMAIN, _CREDENTIAL_DOMAIN, _OWN_KEY_DOMAIN = b"dsd-grant-v1", b"dsd-credential-v1", b"dsd-own-invitation-v1"
_KEY_DOMAIN = b"dsd-invitation-key-v1"


@dataclass(frozen=True, slots=True)
class Founder:
    """The key that created a swarm, and the proof that tells this swarm from others of that key (founder.py)."""

    peer: PeerId
    proof: bytes


Anchor: TypeAlias = bytes | Founder
"""What a member recognises its founder by: the swarm's secret, or the founder that an invitation without the secret names."""


@dataclass(frozen=True, slots=True)
class Grant:
    """What the founder has signed about an invitation."""

    founder: Founder
    key: PeerId
    """The invitation's public key, by which it is revoked."""
    may_serve: bool
    name: str


@dataclass(frozen=True, slots=True)
class Invitation:
    """A grant with its private key. Whoever holds it is admitted, so only `encode` reveals it."""

    grant: Grant
    _private_key: bytes = field(repr=False)
    _signed_grant: bytes = field(repr=False)

    @classmethod
    def issue(cls, founder: Identity, proof: bytes, name: str, *, may_serve: bool, generation: int = 0) -> "Invitation":
        """Return a person's invitation. Each revocation begins a new `generation`. Raises UsageError for an invalid name.

        Its key is derived from the founder's, so a restored founder can revoke an invitation that its backup lacks.
        """
        name = checked_name(name)
        seed = founder.sign(_KEY_DOMAIN, proof + struct.pack(">I?", generation, may_serve) + name.encode())
        return cls._signed(founder, proof, hashlib.sha256(seed).digest(), name, may_serve)

    @classmethod
    def of_founder(cls, founder: Identity, proof: bytes) -> "Invitation":
        """Return the invitation of the founder's own node and clients. It is always the same, so it is never stored."""
        private_key = hashlib.sha256(founder.sign(_OWN_KEY_DOMAIN, proof)).digest()
        return cls._signed(founder, proof, private_key, FOUNDER_NAME, True)

    @classmethod
    def _signed(cls, founder: Identity, proof: bytes, private_key: bytes, name: str, may_serve: bool) -> "Invitation":
        key = Identity.from_private_bytes(private_key).peer_id
        content = _GRANT.pack(VERSION, public_bytes_of(founder.peer_id), proof, public_bytes_of(key), may_serve) + name.encode()
        grant = Grant(Founder(founder.peer_id, proof), key, may_serve, name)
        return cls(grant, private_key, founder.sign(_GRANT_DOMAIN, content) + content)

    @classmethod
    def decode(cls, content: bytes) -> "Invitation":
        """Parse an invitation. Raises UsageError if it has been altered, or is from a later release."""
        private_key, signed = content[:_KEY_BYTES], content[_KEY_BYTES:]
        if signed[SIGNATURE_BYTES : SIGNATURE_BYTES + 1] > bytes([VERSION]):
            raise UsageError("the invitation is of a newer release", "update DSD")
        grant = _verified_grant(signed)
        if grant is None or grant.key != Identity.from_private_bytes(private_key).peer_id:
            raise UsageError("the invitation is not the one that the founder signed", "ask the founder for it again")
        return cls(grant, private_key, signed)

    def encode(self) -> bytes:
        return self._private_key + self._signed_grant

    @property
    def identity(self) -> Identity:
        """The invitation's own key. An invited relay runs under it, so that the founder knows its peer id in advance."""
        return Identity.from_private_bytes(self._private_key)

    def credential_for(self, peer: PeerId) -> bytes:
        return self.identity.sign(_CREDENTIAL_DOMAIN, peer.encode()) + self._signed_grant


@lru_cache(maxsize=8192)
def grant_in(credential: bytes, peer: PeerId) -> Grant | None:
    """Return the grant of a credential that was made for `peer`, or None. The caller must check whose swarm it is for."""
    grant = _verified_grant(credential[SIGNATURE_BYTES:])
    return grant if grant and verify(grant.key, _CREDENTIAL_DOMAIN, peer.encode(), credential[:SIGNATURE_BYTES]) else None


def folded_name(name: str) -> str:
    """Return the form in which names are compared."""
    return unicodedata.normalize("NFC", without_invisible(name).lower())


def checked_name(name: str) -> str:
    """Return a person's name in lower case, as invitations have it. Raises UsageError."""
    folded = folded_name(name)
    letters = folded[:1] + "".join(each for each in folded[1:] if unicodedata.category(each) not in ("Mn", "Mc"))
    if not _NAME.fullmatch(letters) or len(folded) > MAX_NAME_CHARACTERS or len(folded.encode()) > MAX_NAME_BYTES:
        form = f"one word of up to {MAX_NAME_CHARACTERS} letters, digits, dots and dashes, in {MAX_NAME_BYTES} bytes"
        raise UsageError(f"a name is {form}", "choose another")
    return folded


def _verified_grant(signed: bytes) -> Grant | None:
    signature, content = signed[:SIGNATURE_BYTES], signed[SIGNATURE_BYTES:]
    try:
        version, founder, proof, key, may_serve = _GRANT.unpack_from(content)
        name = checked_name(content[_GRANT.size :].decode())
        grant = Grant(Founder(peer_id_of(founder), proof), peer_id_of(key), may_serve, name)
    except (struct.error, UnicodeDecodeError, UsageError):
        return None
    return grant if version == VERSION and verify(grant.founder.peer, _GRANT_DOMAIN, content, signature) else None
