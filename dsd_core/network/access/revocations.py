"""The founder's list of revoked invitations. Members save the latest one and pass it on.

    the founder's signature (64)  version (1)  founder's key (32)  founder's proof (16)  sequence (8)  is retired (1)  handle*

A handle is the first 10 bytes of an invitation's key. A restored founder cannot know the random keys that 0.5.0 gave out, so it
adds two kinds: one revokes a whole name, and one exempts that person's next invitation. The list of a public swarm's host has
the handles of nodes' keys instead.
"""

import hashlib
import struct
from dataclasses import dataclass

from dsd_core.errors import UsageError
from dsd_core.membership.ids import HANDLE_BYTES, Handle, PeerId, handle_of, peer_id_of, public_bytes_of
from dsd_core.network.access.invitation import SIGNATURE_BYTES, Founder, InvitationGrant
from dsd_core.network.identity import Identity, verify

VERSION = 1
MAX_INVITATIONS = 4096
"""The most invitations of one swarm, revoked ones included, so that the list stays small enough to pass on whole."""
_HEADER = struct.Struct(">B32s16sQ?")
MAX_SIGNED_BYTES = SIGNATURE_BYTES + _HEADER.size + MAX_INVITATIONS * HANDLE_BYTES
_DOMAIN = b"dsd-revocations-v1"


@dataclass(frozen=True, slots=True)
class Revocations:
    """Everything that the founder has revoked so far. A list with a higher sequence number supersedes it."""

    sequence: int = 0
    invitations: frozenset[Handle] = frozenset()
    is_code_retired: bool = False
    """Whether the swarm's shared join code and tokens no longer admit anyone."""

    def __contains__(self, grant: InvitationGrant) -> bool:
        return handle_of(grant.key) in self.invitations or self.revokes_only_by_name(grant)

    def excludes(self, peer: PeerId) -> bool:
        """Return whether a public swarm's host has revoked this key."""
        return bool(self.invitations) and handle_of(peer) in self.invitations

    def revokes_only_by_name(self, grant: InvitationGrant) -> bool:
        """Return whether a grant is revoked although its key is not listed. A later list may exempt it."""
        is_name_revoked = name_handle(grant.name) in self.invitations and exemption_handle(grant) not in self.invitations
        return is_name_revoked and handle_of(grant.key) not in self.invitations

    def merged_with(self, other: "Revocations") -> "Revocations":
        """Return the later list if it revokes all that the earlier one does, or else their union, which supersedes both."""
        later = other if other.sequence > self.sequence else self
        handles, is_retired = self.invitations | other.invitations, self.is_code_retired or other.is_code_retired
        is_tie = self.sequence == other.sequence and self != other
        is_complete = (handles, is_retired) == (later.invitations, later.is_code_retired)
        return later if is_complete and not is_tie else Revocations(later.sequence + 1, handles, is_retired)


def name_handle(name: str) -> Handle:
    return Handle(hashlib.sha256(b"dsd-revoked-name-v1:" + name.encode()).digest()[:HANDLE_BYTES])


def exemption_handle(grant: InvitationGrant) -> Handle:
    return Handle(hashlib.sha256(b"dsd-exempt-key-v1:" + grant.key.encode()).digest()[:HANDLE_BYTES])


def sign_revocations(founder: Identity, proof: bytes, revocations: Revocations) -> bytes:
    header = _HEADER.pack(VERSION, public_bytes_of(founder.peer_id), proof, revocations.sequence, revocations.is_code_retired)
    content = header + b"".join(sorted(revocations.invitations))
    return founder.sign(_DOMAIN, content) + content


def verified_revocations(signed: bytes) -> tuple[Founder, Revocations] | None:
    """Return a list and its signer, or None if it is invalid. The caller must check whose swarm it is for."""
    signature, content = signed[:SIGNATURE_BYTES], signed[SIGNATURE_BYTES:]
    try:
        version, key, proof, sequence, is_code_retired = _HEADER.unpack_from(content)
        founder = Founder(peer_id_of(key), proof)
    except (struct.error, UsageError):
        return None
    if version != VERSION or len(signed) > MAX_SIGNED_BYTES or not verify(founder.peer, _DOMAIN, content, signature):
        return None
    handles = (Handle(content[at : at + HANDLE_BYTES]) for at in range(_HEADER.size, len(content), HANDLE_BYTES))
    return founder, Revocations(sequence, frozenset(handles), is_code_retired)
