"""One peer's access control: what it shows to others, and whom it admits. In a private swarm:

    the caller shows          it is admitted                        it may run a node
    a credential              unless its invitation is revoked      if the invitation says so
    only the shared secret    until the founder retires the code    yes

A node's record shows the same, so that a member cannot leave a second node behind when it is revoked. A restored founder admits
only its own programs until members have told it the revocations (`roll_call.py`).

A public swarm admits every key that its host has not revoked. A join token names the host. Without one, the host is pinned on
the word of the peer that the user has named, and never on a stranger's.
"""

import logging
from collections.abc import Iterable, Mapping
from contextlib import suppress
from enum import Enum, auto
from pathlib import Path

from dsd_core.errors import Code, ErrorText, NoPeers, Refused, StorageFull, UsageError
from dsd_core.membership.ids import PeerId, peer_id_of, public_bytes_of
from dsd_core.membership.orders import PUBLIC_PROOF
from dsd_core.membership.record import PeerRecord
from dsd_core.network import private_file
from dsd_core.network.access.founder import is_founder_of
from dsd_core.network.access.invitation import FOUNDER_NAME, Anchor, Founder, Invitation, InvitationGrant, grant_in
from dsd_core.network.access.revocations import (
    MAX_INVITATIONS,
    MAX_SIGNED_BYTES,
    Revocations,
    sign_revocations,
    verified_revocations,
)
from dsd_core.network.access.roll_call import SUFFIX, RollCall
from dsd_core.network.access.swarm_secret import (
    PROOF_KEY,
    SIGNATURE_KEY,
    Metadata,
    code_key,
    code_signature,
    is_code_signature,
    not_a_member,
    proof,
    require_proof,
    swarm_id,
)
from dsd_core.network.identity import Identity

log = logging.getLogger(__name__)

CREDENTIAL_KEY = "dsd-credential-bin"
DIRECTORY = "revocations"
"""A folder in the data directory. A swarm's file has the list in hex, and is named by its id, founder's proof or host's id."""

FORGED = ErrorText("this invitation is not from the founder of this swarm", "ask the founder for one")
RETIRED = ErrorText("the founder has retired this swarm's shared code", "ask the founder for an invitation")
EXCLUDED = ErrorText("the host of this swarm has excluded this node", "ask the host why, or join another swarm")
AWAITS_MEMBERS = ErrorText(
    "the restored founder admits nobody until members have told it the revocations since its backup",
    "start another machine of the swarm",
    "run `dsd admit` on the founder",
)


class Right(Enum):
    """The permission that a call needs."""

    LEARN = auto()
    """The right to read the revocations. A revoked caller still has it, so that it need not take a peer's word for that."""
    MEET = auto()
    """The right to make first contact. It needs what USE does, but is granted by a restored founder that awaits its members."""
    USE = auto()
    SERVE = auto()


class AccessControl:
    """A peer's proofs of membership, and its checks of others'. A public swarm has neither a secret nor invitations."""

    def __init__(
        self, peer: PeerId, secret: bytes | None = None, invitation: Invitation | None = None, data_dir: Path | None = None
    ) -> None:
        self._peer = peer
        self.secret = secret
        self._grant = invitation.grant if invitation else None
        self._anchor: Anchor | None = secret or (self._grant.founder if self._grant else None)
        self.credential = invitation.credential_for(peer) if invitation else b""
        self.code_signature = code_signature(secret, peer) if secret and not invitation else b""
        self._code_key = code_key(secret).peer_id if secret else self._grant.code_key if self._grant else None
        self.has_been_member = False
        """Whether this peer is a node that has taken part in the swarm, and so has heard of its revocations."""
        self.roll_call = RollCall()
        self.revocations = Revocations()
        self.signed_revocations = b""
        self.is_list_confirmed = False
        """Whether another machine has sent or confirmed the revocations. Until then they are the saved ones, of any age."""
        swarm = swarm_id(secret) if secret else self._grant.founder.proof if self._grant else None
        self._path = data_dir / DIRECTORY / swarm.hex() if data_dir and swarm else None
        self._founders_key: Identity | None = None
        self._data_dir = data_dir
        self.host: PeerId | None = None
        """The founder of this public swarm, once it is known."""
        self.introducers: set[PeerId] = set()
        """The peers that the user has named, and that are therefore believed about the host."""
        self._is_host_confirmed = False
        self.load()

    @classmethod
    def of_founder(cls, founder: Identity, founders_proof: bytes, secret: bytes, data_dir: Path | None) -> "AccessControl":
        access = cls(founder.peer_id, secret, Invitation.of_founder(founder, founders_proof), data_dir)
        access._founders_key = founder
        access.roll_call = RollCall(access._path and access._path.with_suffix(SUFFIX))
        return access

    @property
    def is_founder(self) -> bool:
        return self._founders_key is not None

    @property
    def is_private(self) -> bool:
        return self._anchor is not None

    @property
    def anchor(self) -> Anchor | None:
        """The secret or key that verifies orders and revocations, or None in a public swarm without a known host."""
        return Founder(self.host, PUBLIC_PROOF) if self.host else self._anchor

    @property
    def own_proof(self) -> bytes:
        """This peer's proof, which any member can verify: its credential, or else its code signature."""
        return self.credential or self.code_signature

    def metadata_for(self, server: PeerId) -> Metadata:
        """Return what to send with each call to `server`."""
        shared = ((PROOF_KEY, proof(self.secret, self._peer, server)),) if self.secret else ()
        own = ((CREDENTIAL_KEY if self.credential else SIGNATURE_KEY, self.own_proof),) if self.own_proof else ()
        return (*shared, *own)

    # -- the host of a public swarm ------------------------------------------------------------------------------------

    @property
    def host_key(self) -> bytes:
        """The host's public key as this peer tells it to others, or b""."""
        return public_bytes_of(self.host) if self.host else b""

    def expect(self, host: PeerId | None, introducers: Iterable[PeerId] = ()) -> None:
        """Take the host that a join token names, if any, and the peers to believe otherwise. A pinned host never changes."""
        self.introducers.update(introducers)
        if host is None or self.anchor is not None:
            return
        self.host = host
        self._path = self._data_dir / DIRECTORY / host if self._data_dir else None
        self.load()

    def hear_of_host(self, responder: PeerId, key: bytes) -> None:
        """Pin the host with this public key, if the authenticated `responder` is an introducer and the first to name one."""
        if responder not in self.introducers or self.is_private:
            return
        try:
            host = peer_id_of(key)
        except UsageError:  # It knows no host yet.
            return
        self.introducers.remove(responder)
        self.expect(host)
        self._is_host_confirmed |= host == self.host
        if not (self._is_host_confirmed or self.introducers):  # Nodes that were started apart each name themselves.
            advice = "if the swarm has a new host, join with the token that it prints"
            log.warning("%s names the host %s, but %s is pinned and stays; %s", responder, host, self.host, advice)

    # -- checks --------------------------------------------------------------------------------------------------------

    def require_caller(self, caller: PeerId, metadata: Mapping[str, str | bytes], right: Right) -> None:
        """Raise Refused, or NoPeers during a wait, unless a call's metadata gives its caller this right."""
        if not self.is_private:
            if objection := self._public_objection(caller, right):
                raise Refused(objection)
            return
        grant = None
        if CREDENTIAL_KEY in metadata:
            if (grant := self.grant_of(caller, metadata[CREDENTIAL_KEY])) is None:
                raise Refused(FORGED, code=Code.FORGED_INVITATION)
        elif self.secret:
            require_proof(self.secret, caller, self._peer, metadata.get(PROOF_KEY))
        elif not self._has_code(caller, metadata.get(SIGNATURE_KEY)):
            raise not_a_member()
        if objection := self._objection(grant, right):
            raise Refused(objection)
        if self.roll_call.is_waiting and not _is_founders(grant):
            if right is Right.SERVE:  # A refused node sends its revocations.
                raise Refused(AWAITS_MEMBERS, code=Code.RESTORED_FOUNDER)
            if right is Right.USE:  # A refused client would give up, and the wait may end in a moment.
                raise NoPeers(AWAITS_MEMBERS)

    def is_invited(self, caller: PeerId, metadata: Mapping[str, str | bytes]) -> bool:
        """Return whether an admitted caller shows another invitation than that of the founder's own programs."""
        grant = self.grant_of(caller, metadata.get(CREDENTIAL_KEY))
        return grant is not None and not _is_founders(grant)

    def admits_node(self, record: PeerRecord) -> bool:
        """Return whether the peer of a record may serve."""
        if not self.is_private:
            return not self.revocations.excludes(record.peer)
        # A guest of version 1 cannot verify a code signature. Another release may show none, and gets no requests.
        if not record.credential and (self._code_key is None or record.is_incompatible):
            return not self._objection(None, Right.SERVE)
        return self.may_serve(record.peer, record.credential or record.code_signature)

    def may_serve(self, peer: PeerId, shown: object) -> bool:
        """Return whether `shown` is the `own_proof` of a peer that may run a node in this private swarm."""
        grant = self.grant_of(peer, shown)
        return (grant is not None or self._has_code(peer, shown)) and not self._objection(grant, Right.SERVE)

    def own_objection(self, right: Right) -> str:
        """Return why this peer lacks a right, as one line, or "" if it has it."""
        if not self.is_private:
            return self._public_objection(self._peer, right)
        grant = self._grant
        if grant and (not is_founder_of(self.secret, grant.founder) if self.secret else grant.came_with_secret):
            return FORGED
        return self._objection(grant, right)

    def grant_of(self, peer: PeerId, credential: object) -> InvitationGrant | None:
        """Return the grant of a credential that is valid for `peer` in this swarm, even if it is revoked."""
        grant = grant_in(credential, peer) if credential and isinstance(credential, bytes) else None
        return grant if grant and is_founder_of(self._anchor, grant.founder) else None

    def _has_code(self, peer: PeerId, signature: object) -> bool:
        key = self._code_key
        return key is not None and isinstance(signature, bytes) and is_code_signature(key, peer, signature)

    def _public_objection(self, peer: PeerId, right: Right) -> str:
        return EXCLUDED if right is not Right.LEARN and self.revocations.excludes(peer) else ""

    def _objection(self, grant: InvitationGrant | None, right: Right) -> str:
        if right is Right.LEARN:
            return ""
        if grant is None:
            return RETIRED if self.revocations.is_code_retired else ""
        # This peer's invitation may be newer than its saved list. If it gave up now, it would never find that out.
        is_in_doubt = grant == self._grant and not self.is_list_confirmed and self.revocations.revokes_only_by_name(grant)
        if grant in self.revocations and not is_in_doubt:
            return ErrorText(f"the founder has revoked the invitation of {grant.name}", "ask the founder for a new one")
        if right is Right.SERVE and not grant.may_serve:
            return ErrorText(
                f"the invitation of {grant.name} is for using the swarm, not for running a node",
                f"give it to `dsd up` or a client, or ask the founder for `dsd invite {grant.name} --serve`",
            )
        return ""

    # -- revocations ---------------------------------------------------------------------------------------------------

    def learn(self, signed: bytes) -> bool:
        """Accept a list if this swarm's founder signed it and it is later than the known one, and return whether it is.

        The founder signs the union of the two instead, since after a restore each may have what the other lacks.
        """
        found = verified_revocations(signed) if signed != self.signed_revocations else None
        if found is None or not is_founder_of(self.anchor, found[0]):
            return False
        founder, latest = found
        if self._founders_key and len((merged := self.revocations.merged_with(latest)).invitations) <= MAX_INVITATIONS:
            latest, signed = merged, sign_revocations(self._founders_key, founder.proof, merged)
        if latest.sequence <= self.revocations.sequence:
            return False
        self.revocations, self.signed_revocations = latest, signed
        return True

    def ends_wait(self, peer: PeerId, member_proof: bytes) -> bool:
        """Note that a peer has told this restored founder its revocations, and return whether that ends the wait."""
        grant = self.grant_of(peer, member_proof)
        is_member = self.may_serve(peer, member_proof) and not _is_founders(grant)
        return is_member and self.roll_call.is_enough_with(peer, grant, self.revocations)

    def try_to_end_wait(self) -> None:
        """The list is saved first, or a restart would admit those whom it revokes."""
        try:
            self.save()
            self.roll_call.end()
        except (StorageFull, UsageError) as error:  # The member's next call tries again.
            log.warning("%s", error)

    def load(self) -> None:
        """Accept the saved list, which another process may have written. A damaged one is ignored: peers repeat it."""
        with suppress(UsageError, ValueError):
            if self._path and (saved := private_file.read_text(self._path, 2 * MAX_SIGNED_BYTES + 2)):
                self.learn(bytes.fromhex(saved.decode()))

    def save(self) -> None:
        """Save the list, so that a restart does not forget it. Raises StorageFull or UsageError."""
        self.load()
        if self._path:
            private_file.replace(self._path, f"{self.signed_revocations.hex()}\n".encode())

    def try_to_save(self) -> None:
        try:
            self.save()
        except (StorageFull, UsageError) as error:
            log.warning("%s", error)


def _is_founders(grant: InvitationGrant | None) -> bool:
    return grant is not None and grant.name == FOUNDER_NAME


def saved_revocations(data_dir: Path, secret: bytes | None) -> Revocations:
    """Return the latest revocations that the peer with this data directory has learned."""
    return AccessControl(PeerId(""), secret, None, data_dir).revocations
