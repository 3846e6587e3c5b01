"""A session's drafts, ordered by the probability that the target will commit them."""

import heapq
from collections.abc import Callable
from dataclasses import dataclass
from math import exp, log

from dsd_core.speculation.ids import ROOT, TreeTokenId
from dsd_core.speculation.schedules.reliability import Reliability
from dsd_core.speculation.tree import TokenTree, TreeToken

MAX_STALE_ENTRIES = 64
"""The entries beyond twice the tree's size at which the queues are rebuilt, in amortised constant time."""


@dataclass(slots=True)
class Prospect:
    """A tree token and the probability that it will be committed, given the tip."""

    token: TreeToken
    probability: float


class DraftQueue:
    """Two priority queues over one tree: drafts to send, and leaves to draft after.

    This is best-first search by joint probability (SpecExec, arXiv 2406.02532), so parents precede their children. Priorities
    are log-probabilities from a point on the committed path, and stay valid as the tip advances. `draft_after` adds lookup
    drafts lazily, only as far as is needed to find the likeliest.
    """

    def __init__(
        self, tree: TokenTree, reliability: Reliability, draft_after: Callable[[TreeToken], object] | None = None
    ) -> None:
        self._tree = tree
        self._reliability = reliability
        self._draft_after = draft_after
        self._log_probabilities: dict[TreeTokenId, float] = {}
        self._latest = ROOT
        self._unsent: list[tuple[float, TreeTokenId]] = []
        self._ends: list[tuple[float, TreeTokenId]] = []
        self._bare: list[tuple[float, TreeTokenId]] = []
        """Tree tokens for which `draft_after` has not been called."""

    def refresh(self) -> None:
        """Add the tree's new tokens. Start over if the tip is not one of the drafts."""
        tip = self._tree.tip.id
        if tip not in self._log_probabilities or len(self._log_probabilities) > 2 * len(self._tree) + MAX_STALE_ENTRIES:
            self._log_probabilities, self._latest = {tip: 0.0}, tip
            self._unsent, self._ends, self._bare = [], [(0.0, tip)], [(0.0, tip)]
        for token in self._tree.since(self._latest):
            self._add(token)

    def best_unsent(self, is_done: Callable[[TreeToken], bool]) -> Prospect | None:
        """Return the likeliest draft, discarding those for which `is_done` holds."""
        best = self._best(self._unsent, is_done)
        while self._draft_after is not None and (bare := self._best(self._bare, lambda token: False)) is not None:
            if best is not None and bare.probability <= best.probability:
                break
            heapq.heappop(self._bare)
            self._draft_after(bare.token)
            self.refresh()
            best = self._best(self._unsent, is_done)
        return best

    def best_end(self, is_done: Callable[[TreeToken], bool]) -> Prospect | None:
        """Return the likeliest leaf, which may be the tip, discarding those for which `is_done` holds."""
        return self._best(self._ends, is_done)

    def add_guess(self, guess: TreeToken, parent: Prospect) -> None:
        """Let one of the tree's guesses compete with the leaves, for as long as the tree has it."""
        joint = self._log_probabilities[self._tree.tip.id] + log(parent.probability * guess.confidence)
        heapq.heappush(self._ends, (-joint, guess.id))

    def take_unsent(self) -> None:
        """Remove the draft that `best_unsent` returned."""
        heapq.heappop(self._unsent)

    def take_end(self) -> None:
        """Remove the leaf that `best_end` returned."""
        heapq.heappop(self._ends)

    def _best(self, queue: list[tuple[float, TreeTokenId]], is_done: Callable[[TreeToken], bool]) -> Prospect | None:
        while queue:
            priority, token_id = queue[0]
            token = self._tree.get(token_id) or self._tree.guesses.get(token_id)
            if token is not None and not is_done(token):
                return Prospect(token, exp(-priority - self._log_probabilities[self._tree.tip.id]))
            heapq.heappop(queue)
        return None

    def _add(self, token: TreeToken) -> None:
        self._latest = token.id
        above = self._log_probabilities.get(token.parent)
        if above is not None:
            joint = self._log_probabilities[token.id] = above + log(self._reliability.belief(token))
            for queue in (self._unsent, self._ends, self._bare) if self._draft_after else (self._unsent, self._ends):
                heapq.heappush(queue, (-joint, token.id))
