"""The settings and limits of a relay."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from dsd_core.errors import OutOfCapacity, UsageError
from dsd_core.system.open_files import allow_open_files

DEFAULT_NODES = 16
MAX_CONNECTIONS = 4096
MAX_CONNECTIONS_PER_NODE = 128


@dataclass(frozen=True, slots=True)
class RelayConfig:
    """The limits of a node's relay."""

    nodes: int | None = None
    """The maximum number of registered nodes. 0 disables the relay; None is DEFAULT_NODES, or 0 on a loopback address."""
    megabits: float = 20.0
    """The cap on forwarded traffic, both directions together, in Mbit/s."""
    port: int | None = None
    """The relay's port beside a model node; None derives it from the node's port."""
    nodes_per_host: int = 8
    connections_per_pair: int = 32
    """The maximum number of connections from one host to one node."""

    def __post_init__(self) -> None:
        if not self.megabits > 0:
            raise UsageError(
                f"a relay's bandwidth must be above 0 Mbit/s, not {self.megabits}", "to disable it, use --relay off"
            )


def parse_nodes(text: str) -> int:
    """Parse the value of `--relay`. Raises UsageError unless it is a number or "off"."""
    if text == "off":
        return 0
    if not (text.isdecimal() and len(text) < 10):
        raise UsageError(f"--relay takes the number of nodes to relay for, or off, not {text[:20]!r}")
    return int(text)


class Slots:
    """Limits how many of something each key holds at once."""

    def __init__(self, limit: int, unit: str) -> None:
        self._limit = limit
        self._unit = unit
        self._held: Counter[tuple[str, ...]] = Counter()

    def __len__(self) -> int:
        return self._held.total()

    @contextmanager
    def hold(self, *key: str) -> Iterator[None]:
        """Hold one of the key's slots. Raises OutOfCapacity if it has none left."""
        if self._held[key] >= self._limit:
            raise OutOfCapacity(f"the relay is at its limit of {self._limit} {self._unit}", "use another relay")
        self._held[key] += 1
        try:
            yield
        finally:
            self._held[key] -= 1
            if not self._held[key]:
                del self._held[key]


def reserve_connections(nodes: int) -> int:
    """Return the connection limit of a relay for `nodes`, after raising the process's limit of open files if needed.

    A node without a relay needs that too: each stage that it has punched holes to takes about 25 files, and macOS allows 256.
    """
    wanted = min(MAX_CONNECTIONS, max(2 * MAX_CONNECTIONS_PER_NODE, 32 * nodes))
    files_each = 5  # Up to three sockets, with a margin for handshakes and for the rest of the node.
    return allow_open_files(wanted * files_each) // files_each
