"""Decides whether a node yields to its owner, why, and until when. Time is an argument, and it does no I/O.

The shell is `dsd_node/pauses.py`. If several causes hold, the first in `pause_for` is the one that is told.
"""

import math
from dataclasses import dataclass
from datetime import datetime, timedelta

from dsd_core.sizes import format_bytes
from dsd_core.waiting import Reason
from dsd_node.limits.hours import Hours
from dsd_node.limits.traffic import MonthlyTraffic

UNPLUGGED_GRACE_SECONDS = 60.0
"""How long a laptop serves on after it was unplugged. A walk to another room should not move its layers."""
OWNER_LINGER_SECONDS = 600.0
"""How long a laptop on battery serves after its owner's last request. A chat pauses for minutes between its turns."""


@dataclass(frozen=True, slots=True)
class Pause:
    """Why a node does not serve. `until` is the local time at which that ends by itself, if it is known."""

    reason: Reason
    until: datetime | None = None
    limit_bytes: int = 0
    """The traffic limit that has been reached."""

    def describe(self, *, is_relay: bool = True) -> str:
        """Return the cause and the end of the pause, for the node's owner. A node is no relay before it listens."""
        state = "its memory is free, and it still relays for the others" if is_relay else "its memory is free"
        match self.reason, self.until:
            case Reason.BATTERY, _:
                return "on battery; it serves again once it is plugged in, or when your own requests need it"
            case Reason.HOURS, datetime() as until:
                return f"outside this machine's --hours; it serves from {until:%H:%M}"
            case Reason.TRAFFIC, datetime() as until:
                return f"its --traffic-limit of {format_bytes(self.limit_bytes)} is used up; it serves from 1 {until:%B}"
            case _, datetime() as until:
                return f"until {until:%H:%M} on {until.day} {until:%B}, or `dsd resume`; {state}"
            case _:
                return f"{state}; `dsd resume` serves again"


@dataclass(frozen=True, slots=True)
class Conditions:
    """The owner's limits, and the state of the machine."""

    requested: Pause | None = None
    """The owner's `dsd pause`, unless it has ended."""
    hours: Hours | None = None
    traffic: MonthlyTraffic | None = None
    """This month's traffic, if it has a limit."""
    traffic_limit_bytes: int = 0
    unplugged_seconds: float = 0.0
    """How long the machine has been on battery. It is 0 for a node that serves on battery."""
    owner_idle_seconds: float = math.inf
    """The time since the owner's last request."""

    @property
    def is_traffic_used_up(self) -> bool:
        return self.traffic is not None and self.traffic.nbytes >= self.traffic_limit_bytes


def pause_for(conditions: Conditions, now: datetime) -> Pause | None:
    """Return why the node should not serve at the local time `now`, or None if it should."""
    if conditions.requested:
        return conditions.requested
    if conditions.traffic and conditions.is_traffic_used_up:
        return Pause(Reason.TRAFFIC, conditions.traffic.resets_at, conditions.traffic_limit_bytes)
    if conditions.hours and (minutes := conditions.hours.minutes_until_open(now)):
        return Pause(Reason.HOURS, now.replace(second=0, microsecond=0) + timedelta(minutes=minutes))
    if conditions.unplugged_seconds >= UNPLUGGED_GRACE_SECONDS and conditions.owner_idle_seconds >= OWNER_LINGER_SECONDS:
        return Pause(Reason.BATTERY)
    return None
