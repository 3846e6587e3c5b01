"""Tells a swarm's owners of a better split that waits for their order, because the move to it would pause the model."""

from collections.abc import Iterable

from dsd_core.membership.record import PeerRecord, State


def awaiting_order(records: Iterable[PeerRecord]) -> list[PeerRecord]:
    """Return the nodes that would move if an owner ordered it."""
    return [record for record in records if record.placement.better_split and record.state is State.SERVING]


def describe_better_split(records: Iterable[PeerRecord]) -> str | None:
    """Return what the split would gain and the command that orders it, or None if none waits."""
    record = next(iter(awaiting_order(records)), None)
    if record is None or (better := record.placement.better_split) is None:
        return None
    gains = []
    if better.speedup > 1:
        gains.append(f"be about {better.speedup:.1f} times as fast")
    if better.context:
        gains.append(f"have a context of about {better.context:,} tokens")
    gain = " and ".join(gains) or "use the machines better"
    where = "" if record.swarm else " on the host's machine"
    return f"another split would {gain}; the move pauses the model, so it waits for `dsd rebalance`{where}"
