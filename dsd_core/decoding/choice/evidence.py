"""Which drafts stand though the target did not choose them: at once, or when it and the drafter agree again after them.

Only sessions with a lossy rule of acceptance (acceptance.py) come here. Each event looks at the tree anew, so verdicts that
come twice or in another order make no difference, and nothing that was told is taken back.
"""

from collections.abc import Callable, Sequence
from enum import Enum
from typing import Literal

from dsd_core.decoding.choice.acceptance import Acceptance, Forgiven, contenders
from dsd_core.decoding.frames import Verdict
from dsd_core.decoding.ids import NodeId
from dsd_core.decoding.tree import TokenTree, TreeNode

CHANCE_TO_FALL = 0.5
"""The chance that a forgiven draft falls for want of evidence: so likely the target's own choice is, as a branch beside it. A
middle value, never fitted."""


class After(Enum):
    """What comes after the positions that matched."""

    AWAITED = "awaited"
    """A verdict that is on its way."""
    NOTHING = "nothing"
    """A position that did not match, or one of which nobody has been asked."""
    END = "end"
    """The end of the answer."""


class LateRule:
    """One answer's. A rule of acceptance without a window forgives at once."""

    def __init__(
        self,
        acceptance: Acceptance,
        tree: TokenTree,
        *,
        is_last: Callable[[TreeNode], bool],
        is_awaited: Callable[[NodeId], bool],
        may_branch: bool,
    ) -> None:
        """`is_last`: nothing is drafted after a node; `is_awaited`: its verdict is on its way. With `may_branch` the stages
        have room for the target's choice beside the draft."""
        self.correction: NodeId | None = None
        """The target's choice after the tip, beside a forgiven draft that waits: if that falls, nothing was lost by waiting."""
        self._acceptance = acceptance
        self._tree = tree
        self._is_last = is_last
        self._is_awaited = is_awaited
        self._may_branch = may_branch
        self._drifted = 0.0
        """Of the drift budget, what is spent."""

    def forgive(self, verdict: Verdict, drafts: Sequence[TreeNode]) -> Forgiven | Literal[After.AWAITED] | None:
        """Which of the drafts after the tip stands against the tip's verdict, if any does; AWAITED while that is open."""
        window = self._acceptance.window
        if window and any(draft.token == verdict.choice for draft in drafts):
            return None  # Waiting for evidence would cost about as much as changing branches.
        sent = [draft for draft in drafts if draft.verdict is not None or self._is_awaited(draft.id)]
        if not (ahead_of_choice := contenders(verdict, sent)):
            return None
        forgiven = self._acceptance.forgive(verdict, ahead_of_choice, self._drifted)
        if forgiven is None:
            return None
        if window:
            standing = stands(*matches(self._tree, forgiven.node, is_last=self._is_last, is_awaited=self._is_awaited), window)
            if standing is None:
                tip = self._tree.tip
                if self._may_branch and self._tree.child(tip.id, verdict.choice) is None:
                    ahead = self._tree.add(tip.id, verdict.choice, rank=len(tip.children), confidence=CHANCE_TO_FALL)
                    self.correction = ahead.id
                return After.AWAITED
            if not standing:
                return None
        self._drifted += forgiven.drift
        return forgiven


def stands(matched: int, after: After, window: int) -> bool | None:
    """Whether a draft stands after which so many positions matched; None: it waits.

    Where the answer ends first all that are left must match, and there must be one.
    """
    if matched >= window:
        return True
    return None if after is After.AWAITED else after is After.END and matched > 0


def matches(
    tree: TokenTree, draft: TreeNode, *, is_last: Callable[[TreeNode], bool], is_awaited: Callable[[NodeId], bool]
) -> tuple[int, After]:
    """How many positions after the draft match in a row, and what comes then.

    One matches where the drafter's first candidate is what the target chooses.
    """
    matched, node = 0, draft
    while not is_last(node):
        if node.verdict is None:
            return matched, After.AWAITED if is_awaited(node.id) else After.NOTHING
        child = tree.child(node.id, node.verdict.choice)
        if child is None or child.rank > 0:
            return matched, After.NOTHING
        matched, node = matched + 1, child
    return matched, After.END
