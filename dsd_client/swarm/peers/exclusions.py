"""The nodes that a client keeps its prompts from: banned, revoked, suspected and untrusted ones."""

from collections.abc import Callable, Iterable
from contextlib import suppress

from dsd_client.swarm.peers.disputes import Dispute, Disputes
from dsd_core.address import Address
from dsd_core.errors import Code, DsdError, ErrorText, NotCovered, Refused, UsageError, without_codes
from dsd_core.membership.ids import PeerId, parse_peer_id
from dsd_core.membership.names import is_shown_name, with_id
from dsd_core.membership.record import PeerRecord
from dsd_core.network.access.control import AccessControl
from dsd_core.network.access.invitation import FOUNDER_NAME, checked_name, folded_name
from dsd_core.network.access.voucher import first_node_of
from dsd_core.network.banned_peers import BannedPeers


def parse_trusted(entries: Iterable[str] | None, *, has_names: bool) -> frozenset[str] | None:
    """Return the peer ids and names in `entries`, which commas or spaces may separate. None trusts every node.

    Only a private swarm `has_names`. Raises UsageError.
    """
    if entries is None:
        return None
    trusted: set[str] = set()
    for piece in (entries if isinstance(entries, str) else ",".join(entries)).split(","):
        words = piece.split()
        may_be_machine = has_names and is_shown_name(" ".join(words))
        if may_be_machine:  # Unlike an invitation's name, the founder's may have spaces and other signs.
            trusted.add(folded_name(" ".join(words)))
        try:
            trusted |= {_trusted(word, has_names=has_names) for word in words}
        except UsageError:
            if not may_be_machine:
                raise
    if not trusted:
        raise UsageError("the list of trusted nodes is empty", "name at least one, or leave the list out to trust all")
    return frozenset(trusted)


def _trusted(word: str, *, has_names: bool) -> str:
    with suppress(UsageError):
        return parse_peer_id(word)
    with suppress(UsageError):
        if has_names:
            return checked_name(word)
    fault = "neither a peer id nor an invitation's name" if has_names else "not a peer id, as a public swarm needs"
    raise UsageError(f"the trusted node {without_codes(word)[:20]!r} is {fault}", "`status --json` has the ids")


class Exclusions:
    """Decides for each node whether it may see a request. Every choice of a stage or a drafter asks it."""

    def __init__(
        self,
        banned: BannedPeers,
        access: AccessControl,
        record_of: Callable[[PeerId], PeerRecord | None],
        trusted: frozenset[str] | None = None,
    ) -> None:
        self._banned = banned
        self._access = access
        self._record_of = record_of
        self._trusted = trusted
        self.disputes = Disputes()

    def __contains__(self, peer: PeerId) -> bool:
        return self.is_barred(peer) or self.dispute_of(peer) is not None

    def is_barred(self, peer: PeerId) -> bool:
        """Return whether a node is excluded whatever becomes of a dispute."""
        return peer in self._banned or not self._is_admitted(peer) or not self._is_trusted(peer)

    def dispute_of(self, peer: PeerId) -> Dispute | None:
        """Return the open dispute that excludes a node. The user's word clears a node on the trust list."""
        return None if self.has_trust_list else self.disputes.involving(peer)

    @property
    def has_trust_list(self) -> bool:
        return self._trusted is not None

    def error_for(self, peer: PeerId, address: Address) -> DsdError | None:
        """Return why a node is excluded, or None if it is not. With NotCovered, a caller may wait for other nodes."""
        if peer in self._banned:
            because = f" ({why})" if (why := self._banned.reason(peer)) else ""
            return Refused(
                f"the peer at {address} is banned here{because}", f"see {peer} in banned_peers of the data directory"
            )
        if not self._is_admitted(peer):
            return NotCovered(f"the swarm no longer admits the peer at {address}", "add a machine for its layers")
        if not self._is_trusted(peer):
            name = self.person_of(peer) or peer
            message = ErrorText(f"the peer at {address} ({name}) is not in --trust", "add it there, or start a trusted machine")
            return NotCovered(message, code=Code.UNTRUSTED)
        return dispute.error() if (dispute := self.dispute_of(peer)) else None

    def person_of(self, peer: PeerId) -> str | None:
        """Return the name in the invitation that a node runs under, as the founder has signed it."""
        record = self._record_of(peer)
        grant = self._access.grant_of(peer, record.credential) if record else None
        return grant.name if grant else None

    def trusted_among(self, records: Iterable[PeerRecord]) -> set[PeerId]:
        """Return the peers that the user's list names. Without a list, that is none."""
        return {record.peer for record in records if self._trusted and self._is_trusted(record.peer)}

    def _is_admitted(self, peer: PeerId) -> bool:
        if not self._access.is_private:
            return not self._access.revocations.excludes(peer)
        record = self._record_of(peer)
        # A saved seed that nobody lists may be a revoked node, whose record the members have dropped.
        if record is None or (record.is_incompatible and not record.credential):  # Such a record is not verified.
            return not self._access.revocations.sequence
        return self._access.admits_node(record)

    def _is_trusted(self, peer: PeerId) -> bool:
        if self._trusted is None:
            return True
        return not self._trusted.isdisjoint([peer, self._machine_of(peer), *self._signed_names(peer)])

    def _machine_of(self, peer: PeerId) -> PeerId:
        """Return the node that vouches for a second node, or else `peer` itself."""
        record = self._record_of(peer)
        first = first_node_of(peer, record.machine.voucher) if record and record.is_second else None
        return first or peer

    def _signed_names(self, peer: PeerId) -> list[str]:
        """Return the names that the founder's key gives a node. Any other machine's own name is only its claim."""
        record = self._record_of(peer)
        grant = self._access.grant_of(peer, record.credential) if record else None
        if record is None or grant is None:
            return []
        own, machine = record.machine.name, self._machine_of(peer)
        is_founder = grant.name == FOUNDER_NAME and grant.founder.peer == machine
        return [grant.name, folded_name(own), folded_name(with_id(own, machine))] if is_founder else [grant.name]
