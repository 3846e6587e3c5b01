"""Peer identities and addresses. Several peers may share an address, and one peer may have several addresses."""

from dataclasses import dataclass

from dsd_core.address import Address
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import PeerRecord
from dsd_core.network.transport import PLAINTEXT_PEER_ID

PeerName = PeerId | Address
"""A peer's unique key: its id, or its address if the id is unknown or the connection is plaintext."""


def name_of(address: Address, peer: PeerId | None) -> PeerName:
    return address if peer is None or peer == PLAINTEXT_PEER_ID else peer


@dataclass(frozen=True, slots=True)
class Contact:
    """A peer at one of its addresses."""

    address: Address
    peer: PeerId | None = None
    """The expected peer id, or None to accept any peer at the address."""

    @classmethod
    def of(cls, record: PeerRecord) -> "Contact":
        """Return the contact for the preferred address in a peer's record."""
        return cls(record.addresses[0], record.peer)

    @property
    def name(self) -> PeerName:
        return name_of(self.address, self.peer)
