"""When to try again what an estimate has turned off: a drafter, a head, replicas, or pipelining.

What is off is not measured, so a wrong estimate would never be corrected. It therefore gets a trial after a pause, which
doubles with each trial that fails. Some trials begin as soon as their pause `is_over`. Others begin with a request, which then
starts from the priors wherever they are more hopeful. That costs a useless source a few drafts and its prefill.
"""

from dataclasses import dataclass

TRIAL_TOKENS, MIN_USEFUL_SHARE = 16, 0.25
"""A request's trial has failed if, after at least so many tokens, it was of use for less than this share of them."""
MIN_PAUSE_TOKENS, MAX_PAUSE_TOKENS = 256, 1024
"""The tokens between such trials after the second failure in a row, and at most. A failure costs about two tokens' time."""


@dataclass(slots=True)
class Retry:
    """The pause before the next trial, with exponential backoff between `shortest` and `longest`. All are in tokens."""

    shortest: int = MIN_PAUSE_TOKENS
    longest: int = MAX_PAUSE_TOKENS
    pause: int = 0
    tokens: int = 0
    """The tokens that were committed since the pause began."""
    _useful: int = 0

    @property
    def is_over(self) -> bool:
        return self.tokens >= self.pause

    def on_committed(self, tokens: int = 1, *, was_useful: bool = False) -> None:
        self.tokens += tokens
        self._useful += tokens if was_useful else 0

    def restart(self, pause: int | None = None) -> None:
        """Begin a pause of this length, or else of the last one's."""
        self.pause = self.pause if pause is None else pause
        self.tokens = self._useful = 0

    def back_off(self) -> None:
        """Begin a pause that is twice as long as the last one."""
        self.restart(min(max(2 * self.pause, self.shortest), self.longest))

    def begin_request(self, cost: float = 1.0) -> bool:
        """Return whether this request should doubt the estimates. If they are right, a trial costs `cost` times the usual.

        The first failure is always checked by the next request.
        """
        if self.tokens < TRIAL_TOKENS:
            return True
        if self._useful >= MIN_USEFUL_SHARE * self.tokens:
            self.restart(0)
        elif self.tokens >= self.pause * cost:
            self.back_off()
        else:
            return False
        return True
