"""What a peer reports about its paths to nodes behind NAT, and about its own relay. It is for display only."""

from dataclasses import dataclass

from dsd_core.membership.ids import Handle

MAX_REPORTED_PEERS = 8


@dataclass(frozen=True, slots=True)
class Saturation:
    """A relay has lately had to slow its callers down."""

    port: int
    megabits: float
    """Its `--relay-bandwidth`."""


@dataclass(frozen=True, slots=True)
class NatReport:
    """Of the relayed nodes that the peer has last sent to, it reached some directly and the others through a relay."""

    direct: tuple[Handle, ...] = ()
    relayed: tuple[Handle, ...] = ()
    saturation: Saturation | None = None
