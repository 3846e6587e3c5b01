"""Adds the drafts of every source to a session's tree: a drafter's, a draft head's, lookups and grammar-forced tokens."""

from collections.abc import Sequence

from dsd_core.speculation.counts import Counts
from dsd_core.speculation.drafting.draft_cache import DraftCacheView
from dsd_core.speculation.drafting.guide import Guide
from dsd_core.speculation.events import Branch, DraftedToken, DraftKind
from dsd_core.speculation.ids import TokenId
from dsd_core.speculation.images import is_image_token
from dsd_core.speculation.tree import TokenTree, TreeToken

SURE_LOOKUP = 0.8
"""The confidence from which a lookup's draft spares the draft model its step."""


class DraftBuilder:
    """Leaves out duplicates, drafts that the grammar forbids, and branches where the stages prefer chains."""

    def __init__(self, tree: TokenTree, counts: Counts, draft_cache: DraftCacheView | None, guide: Guide | None) -> None:
        self._tree = tree
        self._counts = counts
        self._draft_cache = draft_cache
        self._guide = guide
        self.last_position = 0
        """The position of the completion's last token, if it reaches its limit."""
        self.chains_only = False
        """Whether a tree token gets at most one child."""

    def is_last(self, row: TreeToken) -> bool:
        """Return whether the verdicts for this tree token's children would fall beyond the token limit."""
        return row.position + 1 >= self.last_position

    def add_branch(self, branch: Branch, steps: int, candidates: int = 1) -> None:
        """Add up to `steps` tokens of a drafter's branch, with up to `candidates` for each position.

        Positions that were committed meanwhile are only compared.
        """
        parent = self._tree.resolve(branch.parent)
        for offset, drafted in enumerate(branch.tokens[:steps]):
            if parent is None:
                return
            row = self._tree.child(parent.id, drafted.token)
            if row is None and parent.position >= self._tree.tip.position and self._allows(parent, drafted.token):
                row = self._add(parent, drafted, branch.rank if offset == 0 else 0)
            siblings = () if candidates == 1 else drafted.siblings
            if siblings is not None and parent.position >= self._tree.tip.position:
                parent.expanded = True
                for rank, sibling in enumerate(siblings[: candidates - 1], start=1):
                    if self._allows(parent, sibling.token):
                        self._add(parent, sibling, rank)
            parent = row

    def add_head_drafts(
        self, steps: Sequence[Sequence[tuple[TokenId, float]]], candidates: int, *, looks_up: bool
    ) -> list[TreeToken]:
        """Add up to `candidates` of each of a head's steps after the tip, and return the chain of its first candidates.

        If it `looks_up`, the drafts of lookups and the grammar compete with them.
        Otherwise they are taken as they come: within a grammar's syntax, the stage has masked them.
        """
        parent, chain = self._tree.tip, []
        for step in steps:
            if self.is_last(parent):
                break
            if looks_up:
                self.add_lookups(parent, [DraftedToken(*each, DraftKind.HEAD) for each in step[:candidates]])
            else:
                for token, confidence in step[: 1 if self.chains_only else candidates]:
                    self._add(parent, DraftedToken(token, confidence, DraftKind.HEAD), len(parent.children))
            if (first := self._tree.child(parent.id, step[0][0])) is None:
                break
            parent = first
            chain.append(first)
        return chain

    def is_copying(self) -> bool:
        """Return whether a lookup is nearly certain of the token after the tip."""
        if self._draft_cache is None or not self._draft_cache.may_be_copying(self._tree):
            return False
        return any(each.confidence >= SURE_LOOKUP for each in self._draft_cache.after(self._tree, self._tree.tip))

    def add_lookups(self, parent: TreeToken, others: Sequence[DraftedToken] = ()) -> None:
        """Add the grammar's drafts after `parent`, or else those of the draft cache and `others`, ranked by confidence."""
        if (self.chains_only and parent.children) or self.add_guided(parent):
            return
        candidates: Sequence[DraftedToken] = (
            self._draft_cache.after(self._tree, parent) if self._draft_cache is not None else ()
        )
        if others:
            candidates = sorted((*others, *candidates), key=lambda each: -each.confidence)
        for rank, drafted in enumerate(each for each in candidates if self._allows(parent, each.token)):
            self._add(parent, drafted, len(parent.children) if others else rank)
            if self.chains_only:
                return

    def add_sure_lookup(self, parent: TreeToken) -> TreeToken | None:
        """Add and return the best lookup after a leaf if it is nearly certain. The leaf then needs no drafter."""
        if self._draft_cache is None or parent.expanded or parent.children or self.is_last(parent):
            return None
        for best in self._draft_cache.after(self._tree, parent)[:1]:
            if best.confidence >= SURE_LOOKUP and self._allows(parent, best.token) and (draft := self._add(parent, best)):
                parent.expanded = draft.is_sure = True
                return draft
        return None

    def add_guesses(self, parent: TreeToken, least: float) -> list[TreeToken]:
        """Add and return the lookups after `parent` with a confidence of at least `least`, as guesses at the next drafts.

        The drafter continues a guess in the step in which it drafts after `parent`. If it proposes that token, the step has
        made two levels (staged speculative decoding, arXiv 2308.04623). Otherwise the guess's branches are dropped.
        """
        if self._draft_cache is None or least > 1:
            return []
        likely = [each for each in self._draft_cache.after(self._tree, parent) if each.confidence >= least]
        return [self._tree.guess(parent, each.token, each.confidence) for each in likely if not is_image_token(each.token)]

    def add_guided(self, parent: TreeToken) -> bool:
        """Add the tokens that the grammar forces or suggests after `parent`, and return whether no others are needed."""
        if parent.is_led or self.is_last(parent):
            return True
        if self._guide is None:
            return False
        if forced := self._guide.forced(self._tree, parent):
            for token in forced:
                if self.is_last(parent) or (row := self._add(parent, DraftedToken(token, 1.0))) is None:
                    break
                parent.is_led = parent.expanded = True
                parent = row
            return True
        if likely := self._guide.likely(self._tree, parent):
            self._add(parent, likely)
        return likely is not None

    def _add(self, parent: TreeToken, drafted: DraftedToken, rank: int = 0) -> TreeToken | None:
        """Return the new or existing child that holds a draft, or None if it would be an unwanted branch."""
        known = self._tree.child(parent.id, drafted.token) if parent.children else None
        if known is not None or (self.chains_only and parent.children):
            return known
        self._counts.drafted += 1
        return self._tree.add(parent.id, drafted.token, rank=rank, confidence=drafted.confidence, kind=drafted.kind)

    def _allows(self, row: TreeToken, token: TokenId) -> bool:
        if is_image_token(token):  # Prompt lookup would copy these like any other.
            return False
        return self._guide is None or self._guide.allows(self._tree, row, token)
