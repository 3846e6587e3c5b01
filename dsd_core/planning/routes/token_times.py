"""The time per token that a client has measured on each node that claims to decode ahead.

Such a claim hides the node's distance, which is all that a client can probe. A false one would draw every request of a swarm.
"""

from collections.abc import Hashable
from dataclasses import dataclass
from typing import Generic, TypeVar

Peer = TypeVar("Peer", bound=Hashable)

WINDOW_TOKENS = 256
"""The tokens over which the mean is taken, so that neither a lost packet nor a quick burst decides."""
MIN_TIMED_SECONDS = 2.0
"""The decoding time from which a mean counts. The round trips at the start of an answer would dominate a shorter one."""
TIMING_TTL_SECONDS = 600.0
"""How long a mean counts. A node that was only busy then gets another request, and so does one that lies."""


@dataclass(frozen=True, slots=True)
class _Timing:
    seconds: float
    tokens: float
    total_seconds: float
    """`seconds` with those that have left the window."""
    at: float


class TokenTimes(Generic[Peer]):
    """A moving mean for each peer that has recently decoded."""

    def __init__(self) -> None:
        self._timings: dict[Peer, _Timing] = {}

    def add(self, peer: Peer, tokens: int, seconds: float, now: float) -> None:
        """Note that `tokens` tokens were committed `seconds` after the previous ones of their answer."""
        if (old := self._recent(peer, now)) is None:
            self._timings = {name: each for name, each in self._timings.items() if self._recent(name, now)}
            old = _Timing(0.0, 0.0, 0.0, now)
        kept = WINDOW_TOKENS / max(old.tokens, WINDOW_TOKENS)
        total_seconds = old.total_seconds + seconds
        self._timings[peer] = _Timing(kept * old.seconds + seconds, kept * old.tokens + tokens, total_seconds, now)

    def token_seconds(self, peer: Peer, now: float) -> float | None:
        """Return a peer's seconds per token, or None if too little of its recent decoding was timed."""
        timing = self._recent(peer, now)
        return timing.seconds / timing.tokens if timing and timing.total_seconds >= MIN_TIMED_SECONDS else None

    def _recent(self, peer: Peer, now: float) -> _Timing | None:
        timing = self._timings.get(peer)
        return timing if timing and now - timing.at < TIMING_TTL_SECONDS else None
