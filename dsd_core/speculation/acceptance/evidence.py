"""Applies relaxed acceptance to a session's tree, either at once or after drafter and target agree on the next tokens.

Only sessions with a lossy acceptance rule use this module. Each event re-examines the tree, so duplicate or reordered
verdicts make no difference, and no emitted token is retracted. A Judge action asks a plug-in once about a draft.
"""

from collections.abc import Callable, Sequence
from enum import Enum
from typing import Literal

from dsd_core.speculation.acceptance.acceptance import Adaptive, RelaxedDraft, contenders
from dsd_core.speculation.acceptance.protocols import Ruling
from dsd_core.speculation.acceptance.zones import Zones
from dsd_core.speculation.events import Judge, Judged
from dsd_core.speculation.frames import Verdict
from dsd_core.speculation.ids import TokenId, TreeTokenId
from dsd_core.speculation.prefix import Trunk
from dsd_core.speculation.tree import TokenTree, TreeToken

LATE_REJECTION_PROBABILITY = 0.5
"""The assumed probability that the late rule rejects a pending draft, and so the confidence of the fallback branch with the
target's choice. It is a neutral value, not a fitted one."""


class After(Enum):
    """The reason why a run of matching positions ends."""

    AWAITED = "awaited"
    """The next verdict, or a plug-in's ruling, is still in flight."""
    NOTHING = "nothing"
    """The next position does not match, or was not sent for verification."""
    END = "end"
    """The completion ends."""


class LateRule:
    """The relaxed acceptance state of one completion. A rule without a window accepts drafts immediately."""

    def __init__(
        self,
        acceptance: Adaptive,
        tree: TokenTree,
        *,
        is_last: Callable[[TreeToken], bool],
        is_awaited: Callable[[TreeTokenId], bool],
        may_branch: bool,
        zones: Zones | None = None,
    ) -> None:
        """Start with an unspent drift budget.

        `is_last` tells whether drafting ends at a tree token, and `is_awaited` whether its verdict is in flight.
        `may_branch` says that the stages have KV capacity for the target's choice beside the draft.
        """
        self.correction: TreeTokenId | None = None
        """The target's choice, added as a sibling of a pending draft so that no time is lost if the draft is rejected."""
        self.tolerance = acceptance.tolerance
        self._acceptance = acceptance
        self._tree = tree
        self._is_last = is_last
        self._is_awaited = is_awaited
        self._may_branch = may_branch
        self._zones = zones
        self._drifted = 0.0
        """The spent part of the drift budget, in nats."""
        self.rulings: dict[TreeTokenId, Ruling] = {}
        """The rulings on the tip's children."""
        self.awaited: Judge | None = None
        """The request that a plug-in has yet to answer."""

    def on_judged(self, judged: Judged) -> None:
        """Record the answer to the awaited request."""
        self.rulings[judged.node] = judged.ruling
        self.awaited = None

    def committed(self, token: TokenId, verdict: Verdict) -> float:
        """Record a committed token, and return its term of the completion's KL bound, in nats."""
        self.rulings.clear()
        was_exact = self._zones is not None and self._zones.is_exact
        if self._zones is not None:
            self._zones.push(token)
        return 0.0 if was_exact else self._acceptance.kl_bound(verdict, token)

    def forgive(self, verdict: Verdict, drafts: Sequence[TreeToken]) -> RelaxedDraft | Literal[After.AWAITED] | None:
        """Return the draft to commit instead of the tip's verdict, None if there is none, or AWAITED while undecided."""
        if self.awaited is not None:
            return After.AWAITED
        window = self._acceptance.window
        if window and any(draft.token == verdict.choice for draft in drafts):
            return None  # Waiting for evidence would cost about as much as changing branches.
        sent = [draft for draft in drafts if draft.verdict is not None or self._is_awaited(draft.id)]
        if not (ahead_of_choice := contenders(verdict, sent)):
            return None
        forgiven = self._tolerated(verdict, ahead_of_choice)
        if forgiven is After.AWAITED:
            return forgiven
        if forgiven is None or (self._zones and not self._zones.allows(forgiven.node.token, verdict.choice)):
            return None
        if window:
            standing = stands(*matches(self._tree, forgiven.node, is_last=self._is_last, is_awaited=self._is_awaited), window)
            if standing is None:
                tip = self._tree.tip
                if self._may_branch and self._tree.child(tip.id, verdict.choice) is None:
                    ahead = self._tree.add(
                        tip.id, verdict.choice, rank=len(tip.children), confidence=LATE_REJECTION_PROBABILITY
                    )
                    self.correction = ahead.id
                return After.AWAITED
            if not standing:
                return None
        self._drifted += forgiven.drift
        return forgiven

    def _tolerated(self, verdict: Verdict, drafts: Sequence[TreeToken]) -> RelaxedDraft | Literal[After.AWAITED] | None:
        """Return the first near miss that the rule accepts, or AWAITED once a plug-in has to be asked."""
        for relaxed, draft in self._acceptance.near_misses(verdict, drafts, self._drifted, Trunk(self._tree.tokens)):
            node = relaxed.node.id
            if not self._acceptance.has_plugins:
                self.rulings[node] = self._acceptance.judge(draft)
            if node not in self.rulings:
                self.awaited = Judge(node, draft)
                return After.AWAITED
            if self.rulings[node].is_accepted:
                return relaxed
        return None


def stands(matched: int, after: After, window: int) -> bool | None:
    """Return whether the late rule accepts a draft followed by `matched` matching positions, or None if undecided.

    If the completion ends within the window, all remaining positions must match, and there must be at least one.
    """
    if matched >= window:
        return True
    return None if after is After.AWAITED else after is After.END and matched > 0


def matches(
    tree: TokenTree, draft: TreeToken, *, is_last: Callable[[TreeToken], bool], is_awaited: Callable[[TreeTokenId], bool]
) -> tuple[int, After]:
    """Return the number of consecutive matching positions after `draft`, and the reason why the run ends.

    A position matches if the drafter's first candidate is the target's choice.
    """
    matched, row = 0, draft
    while not is_last(row):
        if row.verdict is None:
            return matched, After.AWAITED if is_awaited(row.id) else After.NOTHING
        child = tree.child(row.id, row.verdict.choice)
        if child is None or child.rank > 0:
            return matched, After.NOTHING
        matched, row = matched + 1, child
    return matched, After.END
