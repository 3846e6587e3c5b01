"""A peer that serves a draft model."""

from dataclasses import dataclass

from dsd_client.swarm.failover.timers import SIDE_CALL_SECONDS
from dsd_client.swarm.peers.contact import PeerName, name_of
from dsd_core.address import Address
from dsd_core.membership.ids import PeerId
from dsd_core.network.rpc.shared_channels import SharedChannel
from dsd_core.network.rpc.stubs import draft_stub
from dsd_core.network.status import errors_of
from dsd_core.wire.versions import describe_drafter_request, require_same_protocol


@dataclass(frozen=True, slots=True)
class DrafterPeer:
    """A drafter peer's connection and self-reported vocabulary."""

    address: Address
    channel: SharedChannel
    vocabulary_hash: str
    """The hex hash of the drafter's vocabulary, which must match the target's."""
    peer: PeerId | None = None
    vocab_size: int = 0
    """Rows of its embedding, padding included; 0 if unknown."""

    @classmethod
    async def at(cls, address: Address, channel: SharedChannel, peer: PeerId | None = None) -> "DrafterPeer":
        """Query the drafter at `address`. Raise ProtocolError if the peer is not a drafter, or another DsdError on failure."""
        with channel as used, errors_of(f"the drafter at {address}"):
            said = await draft_stub(used).DescribeDrafter(describe_drafter_request(), timeout=SIDE_CALL_SECONDS)
        require_same_protocol(f"the drafter at {address}", said.protocol_version)
        return cls(address, channel, said.vocabulary_hash.hex(), peer, said.vocab_size)

    @property
    def name(self) -> PeerName:
        return name_of(self.address, self.peer)

    def __str__(self) -> str:
        return f"the drafter at {self.address}"
