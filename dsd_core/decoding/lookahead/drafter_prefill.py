"""Tracks the tokens that the drafter has yet to prefill, and whether the stage on its cores has finished the prompt.

A drafter must barely delay the first token. With a device of its own, it prefills alongside the stages. On the first stage's
device it waits until that stage has finished the prompt, and where one CPU runs everything, for the first token.
"""

from dsd_core.decoding.lookahead.policy import View

MAX_CATCH_UP = 16
"""From this many unseen tokens on, a request to the drafter counts as a prefill."""


class DrafterPrefill:
    """Follows the drafter's and the stages' progress through one session's text. Amounts are in tokens."""

    def __init__(self) -> None:
        self.drafted_to = -MAX_CATCH_UP
        """The position up to which the drafter has seen the text."""
        self._kept = 0
        """The part of the prompt that the drafter is taken to have from the conversation's last turn."""
        self._prefilled = self._chunk = 0
        """The prompt's new tokens that the last stage has reported, and how many of them came with its latest report."""

    def begin_request(self, view: View, unread_before: int) -> None:
        """The drafter keeps a conversation as the stages do, but for what it left unread of the request before."""
        self._kept = max(0, view.lanes[0].read_before - unread_before)
        self._prefilled = self._chunk = 0

    def unread(self, view: View) -> int:
        return max(0, view.tree.tip.position - max(self.drafted_to, self._kept - 1))

    def is_first_stage_done(self, view: View, lead: float) -> bool:
        """Judge by the last stage's reports. The first stage is `lead` times as fast as the slowest."""
        lane = view.lanes[0]
        done, total = lane.prefilled_tokens(view.tree) - lane.read_before, len(view.tree.tokens) - lane.read_before
        if done > self._prefilled:
            self._prefilled, self._chunk = done, done - self._prefilled
        # When the last stage reports a chunk, the first has finished the next one, and is at the one after it.
        return done * lead + 2 * self._chunk >= total
