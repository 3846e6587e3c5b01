"""Chooses between a draft head and a drafter by their measured time per token.

The cost model cannot rank them to within a few percent: it knows neither what branches gain nor all that shared cores cost.
So they take turns, as the arms of a bandit with discounted confidence bounds (Garivier and Moulines, arXiv 0805.3415).
"""

from dataclasses import dataclass, field
from math import exp, sqrt

from dsd_core.decoding.costs import PipelineCosts

OPTIMISM = 1.0
"""The log of the factor by which a source may be faster than one round suggests. It shrinks with the root of the rounds."""
TURN_ROUNDS = 4
"""The rounds between two choices. A round lasts from one rejection to the next."""
LONG_LINK_RATIO = 4.0
"""The network time of a round trip, as a multiple of its compute time, beyond which the drafter is the likely winner."""
MAX_TOKENS_PER_TRIP = 6
"""The most tokens per round trip that an untried head is expected to commit. Published heads reach about half of it."""
MEMORY_ROUNDS = 1024
"""The effective number of recent rounds that count. As its record fades, the slower source gets another turn."""


@dataclass(slots=True)
class _Pace:
    rounds: float = 0.0
    tokens: float = 0.0
    seconds: float = 0.0

    @property
    def at_best(self) -> float:
        """An optimistic estimate of the seconds per token."""
        return self.seconds / self.tokens * exp(-OPTIMISM / sqrt(self.rounds)) if self.rounds else 0.0

    def fade(self) -> None:
        kept = 1 - 1 / MEMORY_ROUNDS
        self.rounds, self.tokens, self.seconds = kept * self.rounds, kept * self.tokens, kept * self.seconds


@dataclass(slots=True)
class SourceRace:
    """A head needs a round trip for each round. On long links a fast drafter can therefore make its trial needless."""

    is_heads_turn: bool = True
    _head: _Pace = field(default_factory=_Pace)
    _drafter: _Pace = field(default_factory=_Pace)
    _rounds: int = 0

    @property
    def is_first_turn(self) -> bool:
        return self._rounds < TURN_ROUNDS

    def choose_first_turn(self, costs: PipelineCosts) -> None:
        """Begin with the drafter on long links and otherwise with the head, unless the race is under way."""
        compute_seconds = sum(curve.seconds(1) for curve in costs.stages if curve is not None)
        if not self._rounds:
            self.is_heads_turn = (costs.network_seconds or 0.0) <= LONG_LINK_RATIO * compute_seconds

    def add(self, tokens: int, seconds: float, round_trip_seconds: float) -> None:
        """Record a round of the source whose turn it is."""
        self._head.fade()
        self._drafter.fade()
        pace = self._head if self.is_heads_turn else self._drafter
        pace.rounds, pace.tokens, pace.seconds = pace.rounds + 1, pace.tokens + tokens, pace.seconds + seconds
        self._rounds += 1
        if self._rounds % TURN_ROUNDS == 0:
            head_at_best = self._head.at_best if self._head.rounds else round_trip_seconds / MAX_TOKENS_PER_TRIP
            self.is_heads_turn = head_at_best <= self._drafter.at_best
