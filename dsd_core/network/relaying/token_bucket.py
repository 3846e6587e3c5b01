"""A bandwidth cap that callers share fairly."""

import math

BURST_SECONDS = 0.1
"""The unused bandwidth that may be saved up, in seconds at the full rate."""
ACTIVE_SECONDS = 1.0
"""How long a silent caller still counts when the bandwidth is divided."""
TURN_SECONDS = 0.01
"""How long one connection may use the whole bandwidth before the others get their turn."""
SATURATED_SECONDS = 3.0
"""The time spent at the cap from which it counts as saturated. A bandwidth probe is shorter."""
TOLERATED_SHARE = 0.25
"""The share of the time that may be spent at the cap without adding up, since prompts come in bursts."""
MIN_READ_BYTES, MAX_READ_BYTES = 2 << 10, 128 << 10


class Bandwidth:
    """A token bucket that callers share. Once it is empty, only those that exceed an equal share have to wait."""

    def __init__(self, megabits: float = math.inf) -> None:
        self._bytes_per_second = megabits * 1e6 / 8
        self._free_at = -math.inf
        self._forgiven_at = -math.inf
        """When the time spent at the cap will have been worked off at TOLERATED_SHARE."""
        self.saturated_at = -math.inf
        """The last time at which sustained traffic had to wait."""
        self._shares: dict[str, tuple[float, float]] = {}
        """The time of each active caller's last read, and the time at which its share is free again; oldest read first."""
        self.read_bytes = int(min(MAX_READ_BYTES, max(MIN_READ_BYTES, self._bytes_per_second * TURN_SECONDS)))

    def spend(self, caller: str, nbytes: int, now: float) -> float:
        """Count bytes forwarded to or from `caller`, and return the seconds that their connection must pause."""
        _, share_free_at = self._shares.pop(caller, (now, -math.inf))
        while self._shares and max(self._shares[oldest := next(iter(self._shares))]) < now - ACTIVE_SECONDS:
            del self._shares[oldest]
        seconds = nbytes / self._bytes_per_second
        self._free_at = max(self._free_at, now - BURST_SECONDS) + seconds
        if self._free_at > now:
            self._note_wait(seconds, now)
        share_free_at = min(self._free_at, max(share_free_at, now - BURST_SECONDS) + seconds * (len(self._shares) + 1))
        self._shares[caller] = now, share_free_at
        return max(0.0, share_free_at - now)

    def _note_wait(self, seconds: float, now: float) -> None:
        self._forgiven_at = max(self._forgiven_at, now) + seconds / TOLERATED_SHARE
        if self._forgiven_at >= (limit := now + SATURATED_SECONDS / TOLERATED_SHARE):
            self._forgiven_at, self.saturated_at = limit, now
