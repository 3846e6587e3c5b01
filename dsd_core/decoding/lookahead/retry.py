"""When to try again what an estimate has turned off: a drafter, a head, or pipelining.

What is off is not measured, so a wrong estimate would never be corrected. A request therefore starts from the priors wherever
they are more hopeful. That costs a useless source a few drafts and its prefill, so trials that fail become rarer.
"""

from dataclasses import dataclass

TRIAL_TOKENS, MIN_USEFUL_SHARE = 16, 0.25
"""A trial has failed if, after at least so many tokens, it was of use for less than this share of them."""
MIN_PAUSE_TOKENS, MAX_PAUSE_TOKENS = 256, 1024
"""The tokens between trials after the second failure in a row, and at most. A failure costs about two tokens' time."""


@dataclass(slots=True)
class Retry:
    """Decides which requests begin a trial. The first failure is always checked by the next request."""

    tokens: int = 0
    """The tokens that were committed since the latest trial began."""
    _useful: int = 0
    _pause: int = 0

    def on_committed(self, *, was_useful: bool) -> None:
        self.tokens += 1
        self._useful += was_useful

    def begin_request(self, cost: float = 1.0) -> bool:
        """Return whether this request should doubt the estimates. If they are right, a trial costs `cost` times the usual."""
        if self.tokens < TRIAL_TOKENS:
            return True
        if self._useful >= MIN_USEFUL_SHARE * self.tokens:
            self._pause = 0
        elif self.tokens >= self._pause * cost:
            self._pause = min(max(2 * self._pause, MIN_PAUSE_TOKENS), MAX_PAUSE_TOKENS)
        else:
            return False
        self.tokens = self._useful = 0
        return True
