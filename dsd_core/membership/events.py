"""The gossip messages, input events and output actions of the membership state machine."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from dsd_core.address import Address
from dsd_core.membership.ids import Handle, PeerId
from dsd_core.membership.record import SignedRecord

# -- what two peers tell each other ------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class GossipDigest:
    """A digest of the sender's records: the sequence numbers of recent ones, and of all with handles in [first, end).

    An empty `end` means that the range has no upper bound.
    """

    sequences: Mapping[Handle, int]
    first: Handle
    end: Handle


@dataclass(frozen=True, slots=True)
class ForwardedRecord:
    """A forwarded peer record, with the seconds since it was signed."""

    signed: SignedRecord
    age_seconds: float


@dataclass(frozen=True, slots=True)
class Gossip:
    """The payload of a gossip request or response."""

    held: GossipDigest | None = None
    """The digest that the receiver compares with its table. It is None in responses and in pushes of records."""
    records: tuple[ForwardedRecord, ...] = ()
    wanted: tuple[Handle, ...] = ()
    """The handles of the peers whose records a responder lacks."""
    suspected: Mapping[Handle, int] = field(default_factory=dict)
    """The unresponsive peers, each with the sequence number of its record when it became suspected."""


# -- events ------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Tick:
    """The next gossip round is due."""

    is_connected: bool = False
    """The connection to this peer's successor is up, and answers its pings."""


@dataclass(frozen=True, slots=True)
class RevocationsChanged:
    """This peer has a later list of revocations, which each of its exchanges passes on."""


@dataclass(frozen=True, slots=True)
class Published:
    """This peer has signed a new version of its own record."""

    signed: SignedRecord


@dataclass(frozen=True, slots=True)
class Introduced:
    """A peer's addresses were learned from the user, the data directory or LAN discovery."""

    peer: PeerId
    addresses: tuple[Address, ...]


@dataclass(frozen=True, slots=True)
class Sender:
    """An authenticated caller, and the quota key of the host that it called from."""

    peer: PeerId
    host: str


@dataclass(frozen=True, slots=True)
class GossipReceived:
    """A gossip request arrived, and its signatures have been verified. Without a `sender`, no quota applies."""

    gossip: Gossip
    sender: Sender | None = None


@dataclass(frozen=True, slots=True)
class ExchangeSucceeded:
    """The response to an `Exchange` arrived, and its signatures have been verified."""

    peer: PeerId
    gossip: Gossip


@dataclass(frozen=True, slots=True)
class ExchangeFailed:
    """An `Exchange` got no response."""

    peer: PeerId
    is_overloaded: bool = False
    """Whether the peer is connected, and has only not answered in time."""


@dataclass(frozen=True, slots=True)
class ProbeFinished:
    """An indirect probe finished. `alive` is True if any helper reached the peer."""

    peer: PeerId
    alive: bool


@dataclass(frozen=True, slots=True)
class Expelled:
    """A member may no longer serve. It is removed at once, and not called again."""

    peer: PeerId


@dataclass(frozen=True, slots=True)
class DeparturesListed:
    """A member has told this peer, which has just started, the last records of those that have left, and how long ago."""

    departed: tuple[ForwardedRecord, ...]


Event = (
    Tick
    | DeparturesListed
    | Published
    | Introduced
    | GossipReceived
    | ExchangeSucceeded
    | ExchangeFailed
    | ProbeFinished
    | Expelled
    | RevocationsChanged
)

# -- actions -----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Exchange:
    """Send gossip to a peer. The outcome is reported as `ExchangeSucceeded` or `ExchangeFailed`."""

    peer: PeerId
    addresses: tuple[Address, ...]
    gossip: Gossip


@dataclass(frozen=True, slots=True)
class ProbeThrough:
    """Ask each helper to probe an unresponsive peer. The outcome is reported as `ProbeFinished`."""

    helpers: tuple[PeerId, ...]
    peer: PeerId


@dataclass(frozen=True, slots=True)
class Reply:
    """Send the response to the gossip request that is being handled."""

    gossip: Gossip


@dataclass(frozen=True, slots=True)
class Publish:
    """Sign a record with a sequence number greater than `above`, valid for `ttl_seconds`, and report it as `Published`."""

    above: int
    ttl_seconds: int


@dataclass(frozen=True, slots=True)
class KeyConflict:
    """Another node is signing records with this peer's key, at different addresses."""

    addresses: tuple[Address, ...]


@dataclass(frozen=True, slots=True)
class Found:
    """A peer has joined the membership table."""

    peer: PeerId


@dataclass(frozen=True, slots=True)
class Lost:
    """A peer was removed from the membership table, because it failed (`is_dead`), expired or was evicted."""

    peer: PeerId
    is_dead: bool


Action = Exchange | ProbeThrough | Reply | Publish | KeyConflict | Found | Lost
