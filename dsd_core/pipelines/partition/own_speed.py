"""The speed that a node advertises: its speed test at first, and then what real passes take."""

from collections.abc import Set

from dsd_core.membership.profile import Profile
from dsd_core.pipelines.partition.members import Speed
from dsd_core.pipelines.partition.recent_minimum import RecentMinimum

SLOWDOWN_SAMPLES = 300
"""How many new timings must all be slow before a slowdown counts. There are hardly any while the node is idle, and otherwise
about one per gossip round, so a desktop that is busy for a few minutes keeps its layers."""
MIN_CHANGE = 1.05
"""The factor by which the speed must change to be advertised anew."""
PROVISIONAL_ROUNDS = 40.0
"""How long a node times its layers before peers move any on account of its speed. It outlasts a busy spell of half a minute,
and still lets a faster machine take over within one minute."""
RETURN_ROUNDS = 300.0
"""The same for a node that has returned to its layers. Its peers' speeds are their best of as long, and nothing suggests that
the split has become worse."""


class Probation:
    """Tells whether a node's speed is still provisional. `is_returning` says that it has restarted with its earlier layers."""

    def __init__(self, *, is_returning: bool) -> None:
        self._rounds = RETURN_ROUNDS if is_returning else PROVISIONAL_ROUNDS
        self._peers: Set[str] | None = None

    def lasts(self, age: float, peers: Set[str]) -> bool:
        """`age` is in gossip rounds since the node's first timing, and `peers` are the swarm's members now."""
        if self._peers is None:
            self._peers = peers
        if not peers <= self._peers:  # A new machine need not wait. One that returns later has a probation of its own.
            self._rounds = PROVISIONAL_ROUNDS
        return age < self._rounds


class OwnSpeed:
    """Turns the timings of whole spans into a time per layer. `head_layers` is what the LM head costs, in layers."""

    def __init__(self, num_layers: int, head_layers: float, profile: Profile | None = None) -> None:
        self._num_layers = num_layers
        self._unit = Speed(1.0, head_layers)
        self._profile = profile
        self._minimum = RecentMinimum(SLOWDOWN_SAMPLES)
        self._samples = 0
        self._latest = self._advertised = 0.0

    def observe(self, span: range, seconds: float) -> Speed:
        """Note the current estimate for a one-token pass over `span`, and return the speed to advertise."""
        if seconds != self._latest:
            self._latest, self._samples = seconds, self._samples + 1
            least = self._minimum.add(seconds / self._unit.seconds(span, self._num_layers, self._profile), self._samples)
            if not self._advertised / MIN_CHANGE < least < self._advertised * MIN_CHANGE:
                self._advertised = least
        return self._unit.scaled(self._advertised)
