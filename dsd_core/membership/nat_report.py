"""A peer's report about its paths to nodes behind NAT, and about its own relay. It is for display only."""

from dataclasses import dataclass

from dsd_core.membership.ids import Handle

MAX_REPORTED_PEERS = 8


@dataclass(frozen=True, slots=True)
class Saturation:
    """A relay has lately had to slow its callers down."""

    port: int
    megabits: float
    """The relay's `--relay-bandwidth`."""


@dataclass(frozen=True, slots=True)
class NatReport:
    """The peer's paths to the relayed nodes that it has last sent to: some are direct, and the others use a relay."""

    direct: tuple[Handle, ...] = ()
    relayed: tuple[Handle, ...] = ()
    saturation: Saturation | None = None
