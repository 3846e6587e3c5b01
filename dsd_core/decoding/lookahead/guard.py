"""The promise: never slower than plain decoding or the best blocking speculation.

Streaming and one frame at a time are compared by what they took. The faster stays, and the other is tried ever more seldom:

    streaming --hardly faster than one frame at a time, or far slower--> a trial of that
    one frame at a time --after its tokens--> a trial of streaming
    a trial --is slower--> back, and the next comes after twice as many tokens
            --is faster--> it stays

Seconds alone can't be compared: whichever met fewer misses would win, and a trial costs much where streaming is far ahead. By
them 600 tokens of `python -m benchmarks simulated` took 4 to 8 % longer on average, and 47 % at worst. So both are told as a
share of what one frame at a time should take for the very same tokens (plan.py, `best_blocking`).
"""

from dataclasses import dataclass

TOKENS = 96
"""Tokens over which a speed is measured at most, and that the winner of a trial stays for at least."""
MOST_TOKENS = 3072
"""Tokens between two trials at most. Each trial that is lost doubles them."""
TRIAL_TOKENS = 48
"""Tokens of a trial at most. With 96 those of a good drafter's sessions cost 2 to 6 % of 600 tokens; with 24 luck chose."""
LOOK_TOKENS = 24
"""Tokens over which a speed is measured at least: a short answer is not over by then."""
LOOK_MISSES = 12
"""Misses after which the fewest tokens are enough. The two ways differ in what a miss costs: with nine drafts of ten right 24
tokens hold two or three, and the better of two texts would win."""
LEAD = 0.9
"""The share of streaming's seconds below which one frame at a time counts as faster. What lies nearer may be luck with a short
text, and to change to and fro costs more than it gains."""
NEAR = 0.87
"""Streaming's seconds, as a share of one frame at a time's, from which on streaming is hardly faster and a trial is worth its
cost."""
FAR_SLOWER = 1.25
"""One way's seconds, as a share of the other's, from which on it has lost before all tokens of a measurement are there."""


@dataclass(slots=True)
class Guard:
    """Told each token's time; `engaged` while one frame at a time takes the place of streaming.

    A session that is busy otherwise between two tokens calls `pause`: that time is nobody's speed.
    """

    engaged: bool = False
    engagements: int = 0
    has_looked: bool = False
    """Whether streaming's tokens have had their first look."""
    _is_trial: bool = False
    _due: float = 0.0
    """Seconds by which a trial must have had its fewest tokens."""
    _stay: int = TOKENS
    """Tokens between two trials."""
    _untried: int = 0
    """Tokens since the last one."""
    _taken: float = 1.0
    """What the way that stays took, as a share of what one frame at a time should ..."""
    _other: float = 1.0
    """... and what the other took in its last trial."""
    _right: int = 0
    _judged: int = 0
    _tokens: int = 0
    _seconds: float = 0.0
    _last: float | None = None

    @classmethod
    def in_doubt(cls) -> "Guard":
        """One that begins engaged, for as long as after a trial was lost: streaming has to show that it is better. To stay
        engaged for twice as long made no answer faster."""
        return cls(engaged=True, engagements=1, _stay=2 * TOKENS)

    def pause(self) -> None:
        self._last = None

    @property
    def is_due(self) -> bool:
        """Enough tokens have been seen to decide, or for a first look."""
        if self.engaged and not self._is_trial:
            return self._tokens >= self._stay
        are_enough = not self.has_looked and self._judged - self._right >= LOOK_MISSES
        enough = LOOK_TOKENS if are_enough else TRIAL_TOKENS if self._is_trial else TOKENS
        return self._tokens >= enough or self._is_late

    @property
    def _is_late(self) -> bool:
        return self._is_trial and self._tokens < LOOK_TOKENS and self._seconds > self._due

    def acceptance(self, otherwise: float) -> float:
        """The share of right first candidates among the tokens that are measured: luck with a text is nobody's speed."""
        return min(self._right / self._judged, 0.99) if self._judged else otherwise

    def on_judged(self, *, right: bool) -> None:
        """A first candidate was, or was not, what the target chose."""
        if self._last is not None:
            self._judged += 1
            self._right += right

    def on_tokens(self, tokens: int, now: float) -> None:
        if self._last is not None:
            self._tokens += tokens
            self._seconds += now - self._last
        self._last = now

    def decide(self, promised: float) -> None:
        """Engage, or let go. One frame at a time should take `promised` seconds a token."""
        promised = max(promised, 1e-9)
        taken = self._seconds / max(1, self._tokens) / promised
        if self._is_trial:
            is_faster = taken < self._taken * (LEAD if self.engaged else 1 / LEAD) and not self._is_late
            self._is_trial = False
            if is_faster:
                self._taken, self._other, self._stay = taken, self._taken, TOKENS
            else:
                self._other, self._stay = taken, min(2 * self._stay, MOST_TOKENS)
                self._change()
        else:
            is_far_slower = taken > FAR_SLOWER * self._other
            if not self.engaged and self._tokens < TOKENS and not is_far_slower:
                self.has_looked = True
                return
            self._taken = taken
            self._untried += self._tokens
            is_near = taken > NEAR * self._other
            if self.engaged or is_far_slower or (is_near and self._untried >= self._stay):
                self._is_trial, self._untried = True, 0
                self._due = FAR_SLOWER * taken * promised * LOOK_TOKENS
                self._change()
            elif not is_near:
                self._stay = TOKENS
        self._tokens = self._right = self._judged = 0
        self._seconds = 0.0
        self.has_looked = False

    def _change(self) -> None:
        """To the other way. That takes a round trip once, which is no speed."""
        self.engaged = not self.engaged
        self.engagements += self.engaged
        self.pause()
