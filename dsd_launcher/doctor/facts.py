"""Collects the doctor's observations about this machine and its swarm."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from dsd_core.address import Address
from dsd_core.errors import DsdError
from dsd_core.local_state.home_files import LauncherState
from dsd_core.membership.departures import Departure
from dsd_core.membership.ids import PeerId
from dsd_core.membership.orders import Order
from dsd_core.membership.record import PeerRecord
from dsd_node.commands.findings import Finding
from dsd_node.reachability.announced_address import AddressFacts


@dataclass(frozen=True, slots=True)
class ListedMachine:
    """A machine that some peer lists, as present or as departed."""

    record: PeerRecord
    departure: Departure | None = None
    error: DsdError | None = None
    """Why it did not answer this machine."""
    round_trip_seconds: float = 0.0
    is_relayed: bool = False
    """Whether this machine's call went through a relay."""


@dataclass(frozen=True, slots=True)
class SeedFailure:
    address: Address
    peer: PeerId | None
    error: DsdError


@dataclass(frozen=True, slots=True)
class ExaminedSwarm:
    members: Sequence[ListedMachine] = ()
    paths: Mapping[tuple[PeerId, PeerId], bool] = field(default_factory=dict)
    """Whether the first member has just reached the second. A guest may not ask for that."""
    seed_failures: Sequence[SeedFailure] = ()
    """The machines of the invitation or of the last run that gave no peer list."""
    founder: PeerId | None = None
    order: Order | None = None
    seen_host: str | None = None
    """This home's address, as a member on the internet sees it."""

    @property
    def present(self) -> list[PeerRecord]:
        """The members that answer this machine or another."""
        reached = {callee for (_, callee), works in self.paths.items() if works}
        return [each.record for each in self.members if each.error is None or each.record.peer in reached]


@dataclass(frozen=True, slots=True)
class Facts:
    start_command: str
    """The command that starts the instance, in backticks."""
    is_founder: bool
    release: str
    """The installed release, which a running node may predate."""
    state: LauncherState | None
    """The instance's state, or None unless it runs."""
    free_bytes: Mapping[str, int]
    """The free space for each directory that DSD writes to."""
    checks: Sequence[Finding] = ()
    """The results of the checks of this machine alone."""
    name: str = ""
    """This machine's name among the members. It is empty, like all that follows, unless they were examined."""
    peer: PeerId | None = None
    """This machine's node; None for a guest."""
    has_network: bool = True
    router_host: str | None = None
    address: AddressFacts | None = None
    swarm: ExaminedSwarm = field(default_factory=ExaminedSwarm)
