"""Reduces a row of logits to what its reader needs: the target's verdict, or a drafter's shortlist.

A backend that computes in another process runs this there, so that a row of the vocabulary's size is never copied.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from dsd_core.errors import UsageError
from dsd_core.speculation.drafting.shortlist import Shortlist, shortlist
from dsd_core.speculation.frames import HeadDrafts, Verdict
from dsd_core.speculation.ids import TreeTokenId
from dsd_core.speculation.sampling.history import History, HistoryLike
from dsd_core.speculation.sampling.one_scan import scanned_verdict
from dsd_core.speculation.sampling.target import ChoiceRule, verdict
from dsd_core.speculation.sampling.token_mask import MaskedLogits, TokenMask


@dataclass(frozen=True, slots=True)
class Sampler:
    """How a session's logits are reduced."""

    rule: ChoiceRule
    draft_vocab_size: int | None = None
    """If set, logits become shortlists of the ids below it, and otherwise verdicts."""
    skipped: int = 0
    """The tokens of the context that a drafter's window leaves out. Its noise must be that of the target's position."""

    def sample(
        self,
        row: int,
        logits: NDArray[np.float32],
        position: int,
        history: HistoryLike,
        mask: TokenMask | None,
        check_range: Callable[[NDArray[np.float32]], None] | None = None,
    ) -> Verdict | Shortlist:
        """Reduce the logits [vocab] of the tree token `row`, which predict the token at `position`. Raises ProtocolError.

        `check_range` sees the logits first, unless they are known to be free of NaN and overflows.
        """
        rule = self.rule
        if self.draft_vocab_size is None and (found := scanned_verdict(TreeTokenId(row), logits, rule, position, mask)):
            return found
        if check_range is not None:
            check_range(logits)
        if self.draft_vocab_size is not None:
            place = {"position": position + self.skipped, "choice_index": rule.choice_index, "answer_at": rule.answer_at}
            return shortlist(logits[: self.draft_vocab_size], rule.params, history=history, ids=None, **place)
        if mask is None or rule.scored_tokens:
            return verdict(TreeTokenId(row), logits, rule, position=position, history=history)
        with MaskedLogits(logits, mask) as (masked, allowed):
            return verdict(TreeTokenId(row), masked, rule, position=position, history=history, allowed=allowed)


@dataclass(slots=True)
class SampleRequest:
    """A request to reduce the logits of a frame's asked rows."""

    sampler: Sampler
    histories: Sequence[HistoryLike]
    """The token ids up to and including each asked row. They may be empty unless the rule needs them."""
    grammar_mask: Callable[[History], TokenMask | None] | None = None
    """Returns the mask after a completion's tokens, or None on a branch that cannot be committed. May raise UsageError."""
    skips_refuted: bool = False
    """Whether a backend may leave out the verdicts of drafts that the choices for this frame's other rows refute."""
    head_depth: int = 0
    """The most steps that the span's head drafts after a tapped frame."""
    on_drafts: Callable[[HeadDrafts], object] = lambda _: None
    """Receives those drafts before `Span.compute` ends, and usually after it has yielded the frame's samples."""

    def mask_after(self, history: HistoryLike, *, is_draft: bool) -> TokenMask | None:
        """Return the tokens allowed after `history`, or None if all are, as within the prompt.

        A mask beyond the grammar's limits raises UsageError, except after a draft, where the target may never go. If it does go
        there, the client checks its choice against the grammar.
        """
        answer_at = self.sampler.rule.answer_at
        if self.grammar_mask is None or len(history) < answer_at:
            return None
        try:
            return self.grammar_mask(History.of(history).since(answer_at))
        except UsageError:
            if is_draft:
                return None
            raise
