"""The one rule that decides between waiting for an absent machine and replacing it. Routing, failover and placement use it.

Nobody knows whether the machine will return, so this is the ski rental problem: wait about as long as the replacement would
take, then begin that, and take whichever is ready first. An absence so costs at most twice the better choice in hindsight.
"""

import math
from dataclasses import dataclass

MAX_ABSENCE_SECONDS = 600.0
"""The longest wait at any price. A reboot of a machine or of its router takes less."""
MAX_PROGRESS_SECONDS = 3600.0
"""The longest wait for work that a peer says advances: a download, or an answer ahead in a queue. Nobody can check its word.

A third of a 70B takes 20 minutes at 100 Mbit/s.
"""
WAITED_SHARE = 0.8
"""The share of the price that is waited. The rest is a margin for the price's error, and for noticing the absence."""


def patience_seconds(price_seconds: float = math.inf) -> float:
    """Return how long an absence may last before the machine is replaced.

    `price_seconds` is what the replacement costs: downloads, reloads, lost context and prefills. It is infinite if there is no
    replacement, or if waiting delays nobody.
    """
    return min(WAITED_SHARE * price_seconds, MAX_ABSENCE_SECONDS)


def is_worth_waiting(away_seconds: float, price_seconds: float = math.inf) -> bool:
    """Return whether to keep waiting for a machine that has been away for `away_seconds`."""
    return away_seconds < patience_seconds(price_seconds)


@dataclass(slots=True)
class LoadDeadline:
    """The deadline of a machine that loads layers. Its progress buys time, but each part of the download only once.

    So a download that stalls, trickles or keeps starting again gains little, and a false report gains no more than a true one.
    """

    at: float
    loaded_share: float = 0.0
    """The most that the machine has reported, from 0 to 1."""

    def note(self, loaded_share: float, now: float, *, whole_seconds: float, stall_seconds: float) -> None:
        """Extend a deadline that has not passed. The whole download buys `whole_seconds`, at most `stall_seconds` ahead."""
        if now <= self.at and loaded_share > self.loaded_share:
            self.at = min(self.at + (loaded_share - self.loaded_share) * whole_seconds, now + stall_seconds)
            self.loaded_share = loaded_share
