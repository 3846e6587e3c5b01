"""A session's drafts, ordered by the probability that the target will commit them."""

import heapq
from collections.abc import Callable
from dataclasses import dataclass
from math import exp, log

from dsd_core.decoding.ids import ROOT, TreeTokenId
from dsd_core.decoding.lookahead.reliability import Reliability
from dsd_core.decoding.tree import TokenTree, TreeToken


@dataclass(frozen=True, slots=True)
class Prospect:
    """A tree token and the probability that it will be committed, given the tip."""

    node: TreeToken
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
        self._worth: dict[TreeTokenId, float] = {}
        self._latest = ROOT
        self._tip = ROOT
        self._expected: float | None = None
        """The cached result of `expected`; None after the tip has moved."""
        self._unsent: list[tuple[float, TreeTokenId]] = []
        self._ends: list[tuple[float, TreeTokenId]] = []
        self._bare: list[tuple[float, TreeTokenId]] = []
        """Tree tokens for which `draft_after` has not been called."""

    def refresh(self) -> None:
        """Add the tree's new tokens. Start over if the tip is not one of the drafts."""
        tip = self._tree.tip.id
        if tip not in self._worth or len(self._worth) > 2 * len(self._tree) + 64:
            self.start_anew()
        if tip != self._tip:
            self._tip, self._expected = tip, None
        for token in self._tree.since(self._latest):
            self._add(token)

    def start_anew(self) -> None:
        """Treat every draft as unsent."""
        tip = self._tree.tip
        self._worth = {tip.id: 0.0}
        self._unsent, self._ends, self._bare = [], [(0.0, tip.id)], [(0.0, tip.id)]
        self._latest = tip.id
        self._expected = None

    @property
    def waiting(self) -> int:
        """An upper bound on the number of unsent drafts."""
        return len(self._unsent)

    def best_unsent(self, is_done: Callable[[TreeToken], bool]) -> Prospect | None:
        """Return the likeliest draft, discarding those for which `is_done` holds."""
        best = self._best(self._unsent, is_done)
        while self._draft_after is not None and (bare := self._best(self._bare, lambda token: False)) is not None:
            if best is not None and bare.probability <= best.probability:
                break
            heapq.heappop(self._bare)
            self._draft_after(bare.node)
            self.refresh()
            best = self._best(self._unsent, is_done)
        return best

    def expected(self, is_done: Callable[[TreeToken], bool]) -> float:
        """Return how many of the unsent drafts the target is expected to commit."""
        if self._expected is None:
            waiting = (worth for worth, token in self._unsent if token in self._tree and not is_done(self._tree[token]))
            self._expected = sum(map(self._chance, waiting))
        return self._expected

    def best_end(self, is_done: Callable[[TreeToken], bool]) -> Prospect | None:
        """Return the likeliest leaf, which may be the tip, discarding those for which `is_done` holds."""
        return self._best(self._ends, is_done)

    def take_unsent(self) -> None:
        """Remove the draft that `best_unsent` returned."""
        worth, _ = heapq.heappop(self._unsent)
        if self._expected is not None:
            self._expected = max(0.0, self._expected - self._chance(worth))

    def take_end(self) -> None:
        """Remove the leaf that `best_end` returned."""
        heapq.heappop(self._ends)

    def _best(self, queue: list[tuple[float, TreeTokenId]], is_done: Callable[[TreeToken], bool]) -> Prospect | None:
        while queue:
            worth, token = queue[0]
            if token in self._tree and not is_done(self._tree[token]):
                return Prospect(self._tree[token], self._chance(worth))
            heapq.heappop(queue)
        return None

    def _chance(self, worth: float) -> float:
        return exp(-worth - self._worth[self._tree.tip.id])

    def _add(self, token: TreeToken) -> None:
        self._latest = token.id
        above = self._worth.get(token.parent)
        if above is not None:
            worth = above + log(max(1e-12, self._reliability.belief(token.rank, token.confidence)))
            self._worth[token.id] = worth
            for queue in (self._unsent, self._ends, self._bare):
                heapq.heappush(queue, (-worth, token.id))
            if self._expected is not None:
                self._expected += self._chance(-worth)
