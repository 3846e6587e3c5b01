"""The safety net under the cost model: pipelining stops when it measures slower than blocking speculation would be.

Raw speeds cannot be compared, since a text with fewer rejections is faster either way. So the guard counts the rounds that
blocking speculation would have needed for the very same tokens, and keeps a running balance (a CUSUM test).
"""

from dataclasses import KW_ONLY, dataclass, field

from dsd_core.speculation.schedules.retry import MIN_PAUSE_TOKENS, Retry

MIN_FALLBACK_TOKENS, MAX_FALLBACK_TOKENS = 24, 3072
"""The first and the longest fallback, in tokens. The first is short, since noise may cause it. The second in a row has
MIN_PAUSE_TOKENS, which outweigh the rounds that a failed trial loses, and each further one is twice as long."""
MAX_DEFICIT, MAX_CREDIT = 3.0, 6.0
"""The rounds that pipelining may fall behind, and the most that it can save up."""


@dataclass(slots=True)
class SlowdownGuard:
    """Detects that pipelining is slower than blocking speculation, and stays `engaged` during the fallback."""

    engaged: bool = False
    engagements: int = 0
    _: KW_ONLY
    has_lost: bool = False
    """Whether pipelining has fallen behind, and has not saved up the most rounds since."""
    _fallback: Retry = field(default_factory=lambda: Retry(MIN_PAUSE_TOKENS, MAX_FALLBACK_TOKENS, MIN_FALLBACK_TOKENS))
    _rounds_ahead: float = 0.0
    _accepted: int = 0
    """Drafts accepted in the current round of blocking speculation."""
    _last: float | None = None
    _retry: Retry = field(default_factory=Retry)
    """Decides which requests end a fallback early."""

    def begin_request(self) -> None:
        """End the fallback of an earlier request, unless that has failed lately. A guard that starts engaged stays so."""
        if self._retry.tokens and self._retry.begin_request():
            self.engaged, self._rounds_ahead = False, max(self._rounds_ahead, 0.0)

    def pause(self) -> None:
        """Stop the clock until the next `charge`."""
        self._last = None

    def credit(self, lookahead: int, *, is_right: bool) -> None:
        """Record a committed token, and credit a round if it would have ended one with `lookahead` drafts. It `is_right`
        if it was the drafter's first candidate."""
        self._accepted = self._accepted + 1 if is_right and self._accepted < lookahead else 0
        is_clearly_ahead = self._rounds_ahead > MAX_DEFICIT  # A trial that is merely not yet refuted has not succeeded.
        self._retry.on_committed(was_useful=is_clearly_ahead and not self.engaged)
        if self.engaged:
            self._fallback.on_committed()
            if self._fallback.is_over:
                self.engaged = False
                self._fallback.back_off()
        elif self._last is not None and not self._accepted:
            self._rounds_ahead += 1

    def charge(self, now: float, round_seconds: float) -> None:
        """Charge the time since the last tokens were committed. One stall of the network alone never engages the guard."""
        if self._last is not None:
            self._rounds_ahead -= min((now - self._last) / round_seconds, MAX_DEFICIT)
        self._last = now
        if self._rounds_ahead >= MAX_CREDIT:
            self._rounds_ahead, self.has_lost = MAX_CREDIT, False
            self._fallback.restart(MIN_FALLBACK_TOKENS)
        elif self._rounds_ahead < -MAX_DEFICIT:
            self.engaged, self._rounds_ahead = True, 0.0
            self.has_lost = True
            self._fallback.restart()
            self.engagements += 1
