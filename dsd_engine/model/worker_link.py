"""The optional capability of a span whose worker process can exchange messages directly with that of another node."""

from dataclasses import dataclass, field
from typing import Protocol

from dsd_core.address import Address

MAX_MESSAGE_BYTES = 4 << 20
"""The largest message on a link: 64 rows of the widest hidden states, with room to spare."""
CONNECT_SECONDS = 3.0
"""The time for a connection and its handshake. It allows for one lost packet, which TCP repeats after a second."""
LISTEN_SECONDS = 5.0
"""How long a worker listens for the other, which must first learn the port."""


@dataclass(frozen=True, slots=True)
class LinkKeys:
    """The keys and certificates, as PEM, that one end needs for the mutual TLS of one link."""

    own: str = field(repr=False)
    """This end's certificate and its encrypted private key."""
    password: str = field(repr=False)
    peer: str
    """The other end's certificate, which is the only one that this end accepts."""


class LinkingWorker(Protocol):
    """The node's handle to the links of a span's worker. No method delays a forward pass.

    The caller numbers the links, and never reuses a number. A worker that restarts has lost them all.
    """

    async def prepare(self) -> None:
        """Get ready for `listen` and `connect`. Only a worker's first call waits, for the running pass. Raises a DsdError."""

    async def listen(self, link: int, address: Address, keys: LinkKeys) -> int:
        """Listen for the other worker, on any free port if that of `address` is taken, and return the port.

        The listener closes once the link is up, or after LISTEN_SECONDS. Raises AddressInUse for a foreign host.
        """

    async def accept(self, link: int) -> None:
        """Wait until the link for which the worker listens is up. Raises TimedOut, or another DsdError."""

    async def connect(self, link: int, address: Address, keys: LinkKeys) -> None:
        """Link to a listening worker. Raises NoPeers if nothing answers there, or another DsdError."""

    def is_up(self, link: int) -> bool:
        """Return whether a link has been made, and has neither broken nor been dropped since."""

    def probe(self, link: int) -> None:
        """Begin to test whether the other worker still has a link. If it does not, `is_up` soon turns False."""

    def drop(self, link: int) -> None:
        """Close a link, or give up making it. A wait on it ends at both workers."""

    def release(self, wait: int) -> None:
        """End the worker's waits for a message that are numbered up to `wait`, including those that have yet to begin."""


def linking_worker(span: object) -> LinkingWorker | None:
    return getattr(span, "linking_worker", None)
