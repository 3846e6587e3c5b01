"""Invitations: the founder's permission for one person to use a private swarm, or also to serve it.

    grant      = version (1 byte)  founder's key (32)  founder's proof (16)  invitation's key (32)  may serve (1)
                 the swarm's code key (32; not in version 1)  name
    invitation = the invitation's private key (32)     the founder's signature (64)  grant
    credential = that key's signature of a peer id (64)  the founder's signature (64)  grant

The invitation is secret. With it each machine of that person makes a credential for its own key. A credential is public, since
it is useless without that key, and any member can verify it while the founder is off.

The code key verifies the holders of the shared code (swarm_secret.py). For that, a version 1 invitation to serve came with the
secret itself.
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

VERSION = 2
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
"""The proof of a founder's identity: the swarm's secret, or the key in an invitation or a public swarm's token."""


@dataclass(frozen=True, slots=True)
class InvitationGrant:
    """The terms of an invitation, which the founder has signed."""

    founder: Founder
    key: PeerId
    """The invitation's public key, by which it is revoked."""
    may_serve: bool
    name: str
    code_key: PeerId | None = field(default=None, compare=False)
    """The key of the swarm's code; None in version 1. An invitation stays the same when it is signed again with this key."""

    @property
    def came_with_secret(self) -> bool:
        """Whether its holder was also given the swarm's shared secret, which no revocation of it takes back."""
        return self.may_serve and self.code_key is None


@dataclass(frozen=True, slots=True)
class Invitation:
    """A grant with its private key. Whoever holds it is admitted, so only `encode` reveals it."""

    grant: InvitationGrant
    _private_key: bytes = field(repr=False)
    _signed_grant: bytes = field(repr=False)

    @classmethod
    def issue(
        cls, founder: Identity, proof: bytes, name: str, *, may_serve: bool, generation: int = 0, code_key: PeerId | None = None
    ) -> "Invitation":
        """Return a person's invitation. Each revocation begins a new `generation`. Raises UsageError for an invalid name.

        Its key is derived from the founder's, so a restored founder can revoke an invitation that its backup lacks.
        """
        name = checked_name(name)
        seed = founder.sign(_KEY_DOMAIN, proof + struct.pack(">I?", generation, may_serve) + name.encode())
        return cls._signed(founder, proof, hashlib.sha256(seed).digest(), name, may_serve, code_key)

    @classmethod
    def of_founder(cls, founder: Identity, proof: bytes) -> "Invitation":
        """Return the invitation of the founder's own node and clients. It is always the same, so it is never stored."""
        private_key = hashlib.sha256(founder.sign(_OWN_KEY_DOMAIN, proof)).digest()
        return cls._signed(founder, proof, private_key, FOUNDER_NAME, True, None)

    def with_code_key(self, founder: Identity, code_key: PeerId) -> "Invitation":
        """Return the same invitation in the present version. One revocation covers both."""
        grant = self.grant
        return self._signed(founder, grant.founder.proof, self._private_key, grant.name, grant.may_serve, code_key)

    @classmethod
    def _signed(
        cls, founder: Identity, proof: bytes, private_key: bytes, name: str, may_serve: bool, code_key: PeerId | None
    ) -> "Invitation":
        key = Identity.from_private_bytes(private_key).peer_id
        version, code_bytes = (VERSION, public_bytes_of(code_key)) if code_key else (1, b"")
        header = _GRANT.pack(version, public_bytes_of(founder.peer_id), proof, public_bytes_of(key), may_serve)
        content = header + code_bytes + name.encode()
        grant = InvitationGrant(Founder(founder.peer_id, proof), key, may_serve, name, code_key)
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
def grant_in(credential: bytes, peer: PeerId) -> InvitationGrant | None:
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


def _verified_grant(signed: bytes) -> InvitationGrant | None:
    signature, content = signed[:SIGNATURE_BYTES], signed[SIGNATURE_BYTES:]
    try:
        version, founder, proof, key, may_serve = _GRANT.unpack_from(content)
        rest = content[_GRANT.size :]
        code_key, name = (None, rest) if version == 1 else (peer_id_of(rest[:_KEY_BYTES]), rest[_KEY_BYTES:])
        grant = InvitationGrant(
            Founder(peer_id_of(founder), proof), peer_id_of(key), may_serve, checked_name(name.decode()), code_key
        )
    except (struct.error, UnicodeDecodeError, UsageError):
        return None
    return grant if version in (1, VERSION) and verify(grant.founder.peer, _GRANT_DOMAIN, content, signature) else None
