"""Tells a swarm's owners of a better split that waits for their order, because the move to it would pause the model."""

from collections.abc import Iterable, Sequence

from dsd_core.membership.record import PeerRecord, State
from dsd_core.reporting.missing_machines import machine_name

MAX_NAMED_MOVERS = 8


def awaiting_order(records: Iterable[PeerRecord]) -> list[PeerRecord]:
    """Return the nodes that would move if an owner ordered it."""
    return [record for record in records if record.placement.better_split and record.state is State.SERVING]


def describe_better_split(records: Iterable[PeerRecord]) -> str | None:
    """Return what the split would gain and the command that orders it, or None if none waits."""
    movers = awaiting_order(records)
    if not movers or (better := movers[0].placement.better_split) is None:
        return None
    gains = []
    if better.speedup > 1:
        gains.append(f"be about {better.speedup:.1f} times as fast")
    if better.context:
        gains.append(f"have a context of about {better.context:,} tokens")
    gain = " and ".join(gains) or "use the machines better"
    return f"another split would {gain}; the move pauses the model, so it waits for `dsd rebalance`{_where(movers)}"


def _where(movers: Sequence[PeerRecord]) -> str:
    """Say on which machines the order counts. A node that knows a host passes that host's order on."""
    if movers[0].swarm:
        return ""
    if any(record.order for record in movers):
        return " on the host's machine"
    return f" on {' and '.join(map(machine_name, movers[:MAX_NAMED_MOVERS]))}"
