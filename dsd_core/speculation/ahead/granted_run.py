"""The client's side of decoding ahead: what it has granted a lane, and the checks of what that lane streams."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import ceil

from dsd_core.errors import ProtocolError
from dsd_core.speculation.costs import PipelineCosts
from dsd_core.speculation.events import RunProgress
from dsd_core.speculation.frames import MAX_AHEAD_TOKENS, Grant, Verdict
from dsd_core.speculation.ids import TokenId

MIN_WINDOW_TOKENS = 16
"""The smallest window, which holds a round of drafts."""
WINDOW_SPARE_SECONDS = 1.0
"""How long a node may go on beyond two round trips, so that a lost packet or a busy client does not pause it."""
MAX_SPEEDUP = 4.0
"""The tokens per pass that a window allows for. Drafts reach that on code."""
RENEWAL_SHARE = 0.25
"""The share of the window that is used up before it is renewed. Each renewal is a message."""


def window_tokens(costs: PipelineCosts) -> int:
    """Return how many tokens a node may be ahead of its client: enough never to wait, and few if it is slow."""
    curve = costs.stages[0] if costs.stages else None
    if curve is None:
        return MAX_AHEAD_TOKENS
    seconds = 2 * (costs.network_seconds or 0.0) + WINDOW_SPARE_SECONDS
    tokens = ceil(MAX_SPEEDUP * seconds / curve.seconds(1))
    return min(max(tokens, MIN_WINDOW_TOKENS), MAX_AHEAD_TOKENS)


@dataclass(slots=True)
class GrantedRun:
    """A run that a lane is decoding. Ids are lane-local."""

    grant: Grant
    position: int
    """The position of the token that the next streamed verdict is for."""
    window: int
    heard_at: float = 0.0
    """When the run's latest verdict arrived."""
    choice: TokenId | None = None
    """The token that the node has put at `position`; None until the verdict for `grant.after` has arrived."""
    received: int = 0
    _repeats_since: float | None = None
    _latest_id: int = 0

    @property
    def outstanding(self) -> int:
        """The verdicts that are granted and have not arrived."""
        return self.grant.tokens - self.received

    def note_first(self, verdict: Verdict, now: float) -> None:
        """Take the choice that the run begins with, if `verdict` is the one for its first frame."""
        if verdict.node == self.grant.after and self.choice is None:
            self.choice = verdict.choice
            self.heard_at = now
            self._latest_id = verdict.node

    def check(self, verdicts: Sequence[Verdict], progress: RunProgress) -> None:
        """Raise ProtocolError unless these are the run's next verdicts, and within its grant."""
        if self.choice is None or progress.offset != self.received:
            raise ProtocolError(f"a node has streamed verdict {progress.offset} of a run out of order")
        if len(verdicts) > self.outstanding:
            raise ProtocolError(f"a node has streamed more than the {self.grant.tokens} verdicts that it was granted")
        if not verdicts and not progress.is_last:
            raise ProtocolError("a node has streamed a message without verdicts")
        ids = [self._latest_id, *(verdict.node for verdict in verdicts)]
        if ids != sorted(set(ids)) or ids[-1] > self.grant.last_id:
            raise ProtocolError(f"the ids of streamed verdicts must increase, up to {self.grant.last_id}")

    def advance(self, verdict: Verdict) -> None:
        self.received += 1
        self.position += 1
        self.choice = verdict.choice
        self._latest_id = verdict.node

    def repetition_seconds(self, now: float, *, is_repeating: bool) -> float | None:
        """Note whether the run repeats a text that only the client has. Return for how long it has, or else None."""
        if not is_repeating:
            self._repeats_since = None
            return None
        if self._repeats_since is None:
            self._repeats_since = now
        return now - self._repeats_since

    def renewal(self) -> Grant | None:
        """Move the window and return the new grant, or None if that is not due."""
        tokens = min(self.received + self.window, self.grant.max_tokens)
        if tokens - self.grant.tokens < min(RENEWAL_SHARE * self.window, self.grant.max_tokens - self.grant.tokens or 1):
            return None
        self.grant = replace(self.grant, tokens=tokens)
        return Grant(self.grant.after, tokens)
