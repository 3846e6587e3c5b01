"""Measures whether relaxed acceptance speeds a session up, so that it can be suspended when it does not.

Each relaxed draft saves one round trip. But text that strays from the target's own may be harder to draft, so round trips
after it in excess of the usual rate count as lost. Relaxed acceptance has no other cost in time.
"""

from dataclasses import dataclass
from math import sqrt

REACH = 24
"""The number of tokens after a relaxed draft whose misses are attributed to it."""
FIRST_TOKENS, FIRST_MISSES = 4.0, 1.0
"""Prior pseudo-counts of tokens and misses. They provide a baseline when a completion begins with a relaxed draft."""
NOISE_DEVIATIONS = 0.5
"""The loss that is put down to chance, in standard deviations. With more, harm is detected too late within one completion;
with none, up to a third of the beneficial drafts are refused."""


@dataclass(slots=True)
class Gain:
    """Balances the round trips saved and lost by relaxed acceptance. `pays` is true until the losses clearly dominate."""

    _forgiven: int = 0
    _since: int = REACH
    """The number of tokens since the latest relaxed draft, at most REACH."""
    _behind: int = 0
    """The number of tokens committed within REACH tokens after a relaxed draft."""
    _missed_behind: int = 0
    """The number of tokens shortly after a relaxed draft that needed their own round trip."""
    _tokens: float = FIRST_TOKENS
    """The number of tokens committed elsewhere, which give the baseline miss rate."""
    _missed: float = FIRST_MISSES

    @property
    def pays(self) -> bool:
        usual = self._missed / self._tokens
        lost = self._missed_behind - usual * self._behind
        luck = sqrt(usual * (1 - usual) * self._behind * (1 + self._behind / self._tokens))
        return lost <= self._forgiven + NOISE_DEVIATIONS * luck

    def committed(self, *, forgiven: bool, missed: bool) -> None:
        """Record a committed token. `missed` means that it had not been sent as a draft, and so costs a round trip."""
        if forgiven:
            self._forgiven += 1
            self._since = 0
        elif self._since < REACH:
            self._since += 1
            self._behind += 1
            self._missed_behind += missed
        else:
            self._tokens += 1
            self._missed += missed
