"""Tracks the tokens that the drafter has yet to prefill, and whether the stage on its cores has finished the prompt.

A drafter must barely delay the first token. With a device of its own, it prefills alongside the stages. On the first stage's
device it waits until that stage has finished the prompt, and where one CPU runs everything, for the first token.
"""

import math
from typing import NamedTuple

from dsd_core.speculation.schedules.policy import View

MAX_CATCH_UP = 16
"""The number of unseen tokens from which a request to the drafter counts as a prefill."""


class _Report(NamedTuple):
    """The prompt's new tokens that the last stage had prefilled so many seconds after the prompt was sent."""

    tokens: int
    seconds: float


class DrafterPrefill:
    """Follows the drafter's and the stages' progress through one session's text. Amounts are in tokens."""

    def __init__(self) -> None:
        self.drafted_to = -MAX_CATCH_UP
        """The position up to which the drafter has seen the text."""
        self._kept = 0
        """The part of the prompt that the drafter is taken to have from the conversation's last turn."""
        self._began_at = 0.0
        self._first = self._latest = _Report(0, 0.0)
        """The last stage's first and latest report on the prompt."""

    def begin_request(self, view: View, unread_before: int) -> None:
        """The drafter keeps a conversation as the stages do, but for what it left unread of the request before."""
        self._kept = max(0, view.lanes[0].read_before - unread_before)
        self._began_at = view.now
        self._first = self._latest = _Report(0, 0.0)

    def unread(self, view: View) -> int:
        return max(0, view.tree.tip.position - max(self.drafted_to, self._kept - 1))

    def is_first_stage_done(self, view: View, lead: float) -> bool:
        """Judge by the last stage's reports. The first stage decodes `lead` times as fast as the slowest."""
        lane = view.lanes[0]
        done, total = lane.prefilled_tokens(view.tree) - lane.read_before, len(view.tree.tokens) - lane.read_before
        if done > self._latest.tokens:
            self._latest = _Report(done, view.now - self._began_at)
            self._first = self._first if self._first.tokens else self._latest
        # When the last stage reports a chunk, the first has finished the next one, and is at the one after it.
        chunk = self._first.tokens
        # Its further lead is an estimate, and gets a chunk's margin: a drafter that cuts in delays the first token.
        gained = done * (min(lead, self._prefill_lead()) - 1) - chunk
        return done + 2 * chunk + max(0.0, gained) >= total

    def _prefill_lead(self) -> float:
        """Return how many times as fast as the last stage the first one prefills, and at least 1.

        That is less than in decoding, since a prompt's rows skip the LM head. The first chunk has taken the time of all
        stages, and the later ones only that of the slowest.
        """
        first, latest = self._first, self._latest
        if latest.tokens == first.tokens:
            return 1.0
        slowest_row = (latest.seconds - first.seconds) / (latest.tokens - first.tokens)
        other_row = first.seconds / first.tokens - slowest_row
        return max(1.0, slowest_row / other_row) if other_row > 0 else math.inf
