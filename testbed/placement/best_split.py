"""The true time per token of a split, and the best that some machines can reach."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise, permutations

from dsd_core.planning.memory.model_parts import ModelSize
from dsd_core.planning.partition.members import Speed
from dsd_core.planning.routes.routing import ROWS_PER_ROUND
from dsd_core.planning.token_rate import STAGE_SECONDS

USUAL_ROW_SECONDS = 0.002
"""The time per row that a node assumes for its uplink before it has measured it."""
ROW_BYTES = 5376
"""One token's hidden states in a 70B model, compressed."""


@dataclass(frozen=True)
class Host:
    """The truth about a machine. Its memory has the unit of the model's size."""

    name: str
    memory: int
    speed: Speed
    link_seconds: float = 0.0005
    """The round-trip time to the home's router."""
    estimate_error: float = 1.0
    """The factor by which its speed test misses its compute time."""
    gpu: str = ""
    place: complex = 0j
    """Where its home is. The distance between two is their one-way delay in seconds; machines at one place share a LAN."""
    row_seconds: float = USUAL_ROW_SECONDS
    """The time that its uplink takes for one row of hidden states."""
    has_user: bool = False

    def round_trip(self, other: "Host") -> float:
        return 0.0 if other is self else self.link_seconds + other.link_seconds + 2 * abs(self.place - other.place)


def true_seconds(hosts: Mapping[str, Host], stages: Mapping[str, range]) -> float:
    """Return the time per token of a pipeline."""
    num_layers, order = max(span.stop for span in stages.values()), [hosts[name] for name in stages]
    compute = sum(hosts[name].speed.seconds(span, num_layers) + STAGE_SECONDS for name, span in stages.items())
    return compute + _network_seconds(order, list(hosts.values()))


def _network_seconds(order: Sequence[Host], everyone: Sequence[Host]) -> float:
    """Return a round's time on the network, as the mean over the users. Without any, the client is on the first stage."""
    users = [each for each in everyone if each.has_user] or order[:1]
    ends = sum(user.round_trip(order[0]) + user.round_trip(order[-1]) for user in users) / len(users)
    sending = sum(one.row_seconds for one, other in pairwise(order) if one.place != other.place)
    return (ends + sum(one.round_trip(other) for one, other in pairwise(order))) / 2 + ROWS_PER_ROUND * sending


def best_seconds(size: ModelSize, hosts: Sequence[Host]) -> float:
    """Return the lowest time per token over all orders of all subsets of `hosts` and all cuts, or infinity.

    It shares no code with the search that nodes use.
    """
    count, best = len(size.layers), math.inf
    spans = [range(start, stop) for start in range(count) for stop in range(start + 1, count + 1)]
    allowed = [(span, size.span_bytes(span)) for span in spans if span not in size.refused]
    fitting = {each.name: [span for span, nbytes in allowed if nbytes <= each.memory] for each in hosts}
    # For each order of machines: the least compute time in which they get to each layer boundary.
    reached: dict[tuple[Host, ...], dict[int, float]] = {(): {0: 0.0}}
    for stages in range(1, len(hosts) + 1):
        for order in permutations(hosts, stages):
            before, last = reached[order[:-1]], order[-1]
            after = reached[order] = {}
            for span in fitting[last.name]:
                if span.start in before:
                    seconds = before[span.start] + last.speed.seconds(span, count) + STAGE_SECONDS
                    after[span.stop] = min(seconds, after.get(span.stop, math.inf))
            best = min(best, after.get(count, math.inf) + _network_seconds(order, hosts))
    return best
