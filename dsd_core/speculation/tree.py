"""The client's token tree for a session: the committed path, and the drafts below its tip.

    root -> prompt ... -> committed ... -> tip -> drafts, in branches

Only the path is final. Tokens below the tip are speculative, and all other branches are discarded.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field

from dsd_core.speculation.compact_tree import CompactTree
from dsd_core.speculation.drafting.contexts import Contexts
from dsd_core.speculation.events import DraftKind
from dsd_core.speculation.frames import Verdict
from dsd_core.speculation.ids import LaneId, TokenId, TreeTokenId
from dsd_core.speculation.prefix import Integers, Trunk


@dataclass(slots=True)
class TreeToken:
    """A token in the tree. `rank` orders the candidates for its position: 0 is the drafter's first choice."""

    id: TreeTokenId
    parent: TreeTokenId
    token: TokenId
    position: int
    rank: int = 0
    confidence: float = 1.0
    """The drafter's estimated probability that the target chooses this token, given that it chose its ancestors."""
    kind: DraftKind = DraftKind.MODEL
    """The source of the token, if it is a draft."""
    is_sure: bool = False
    """Whether it is a lookup's draft that has spared the draft model a step."""
    verdict: Verdict | None = None
    judge: LaneId | None = None
    """The lane that returned the verdict."""
    expanded: bool = False
    """Whether drafting for the next position is complete."""
    is_led: bool = False
    """Whether the grammar forces the next token, which is then the only child."""
    children: list[TreeTokenId] = field(default_factory=list)


class TokenTree(CompactTree[TreeToken]):
    """A session's tree tokens. The trunk is the committed path. Only its tip and the token before keep their verdicts."""

    def __init__(self) -> None:
        super().__init__()
        self._next_id = TreeTokenId(1)
        self.tip = self._previous_tip = self._committed_token(-1)
        self.guesses: dict[int, TreeToken] = {}
        """Tokens that the latest draft request continues before the drafter has proposed them. They are never sent."""

    @property
    def tokens(self) -> Sequence[TokenId]:
        """The committed tokens, prompt included. Not a copy."""
        return self.trunk_values

    @property
    def path(self) -> Sequence[TreeTokenId]:
        """The ids of the committed tree tokens, in order. Not a copy."""
        return self.trunk_ids

    def __getitem__(self, token_id: int) -> TreeToken:
        if token_id == self.tip.id:
            return self.tip
        return self.objects.get(token_id) or self.guesses.get(token_id) or super().__getitem__(token_id)

    def at(self, position: int) -> TreeToken:
        if position == self.tip.position:
            return self.tip
        return self._previous_tip if position == self._previous_tip.position else self._committed_token(position)

    def has_committed(self, token_id: TreeTokenId | None) -> bool:
        """Return whether a tree token is on the committed path."""
        return token_id is not None and self.trunk_position(token_id) is not None

    def extend(self, tokens: Integers) -> None:
        """Discard all drafts, and commit `tokens` after the tip."""
        self.extend_trunk(self._next_id, tokens)
        self._next_id = TreeTokenId(self._next_id + len(tokens))
        self.rewind(len(self.tokens))

    def add(
        self,
        parent: TreeTokenId,
        token: TokenId,
        *,
        rank: int = 0,
        confidence: float = 1.0,
        kind: DraftKind = DraftKind.MODEL,
    ) -> TreeToken:
        """Add a token as a child of `parent`, which is the tip or a draft, and return it."""
        above = self[parent]
        added = TreeToken(self._next_id, parent, token, above.position + 1, rank, confidence, kind)
        self._next_id = TreeTokenId(self._next_id + 1)
        self.objects[added.id] = added
        above.children.append(added.id)
        return added

    def guess(self, parent: TreeToken, token: TokenId, confidence: float) -> TreeToken:
        """Add one of `guesses` after the tip, a draft or another guess, and return it."""
        guess = TreeToken(self._next_id, parent.id, token, parent.position + 1, confidence=confidence)
        self._next_id = TreeTokenId(self._next_id + 1)
        self.guesses[guess.id] = guess
        return guess

    def resolve(self, token_id: TreeTokenId) -> TreeToken | None:
        """Return the tree token with this id, or the one that has made this guess come true, if there is one."""
        if (guess := self.guesses.get(token_id)) is None:
            return self.get(token_id)
        parent = self.resolve(guess.parent)
        return None if parent is None else self.child(parent.id, guess.token)

    def child(self, parent: TreeTokenId, token: TokenId) -> TreeToken | None:
        """Return the child of `parent` that holds `token`, or None."""
        for child in self[parent].children:
            if (found := self[child]).token == token:
                return found
        return None

    def commit(self, tree_token: TreeToken) -> None:
        """Move the tip to one of its children, and discard the subtrees of the others."""
        assert tree_token.parent == self.tip.id, "tokens commit in order"
        above = self.tip
        if len(above.children) > 1:
            self._forget([child for child in above.children if child != tree_token.id])
        above.children = [tree_token.id]
        self.move_to_trunk(tree_token.id, tree_token.token)
        self.tip, self._previous_tip = tree_token, above

    def rewind(self, length: int) -> None:
        """Truncate the committed path to `length` tokens and discard everything below it."""
        self.truncate_trunk(length)
        self.objects.clear()
        self.tip = self._previous_tip = self._committed_token(len(self.tokens) - 1)

    def drafts(self, beside: TreeTokenId | None = None) -> Iterator[TreeToken]:
        """Yield the drafts below the tip breadth-first, leaving out the subtree of the tip's child `beside` if given."""
        queue = [child for child in self.tip.children if child != beside]
        for child in queue:  # The list grows while it is read.
            tree_token = self.objects[child]
            yield tree_token
            queue.extend(tree_token.children)

    def since(self, latest: TreeTokenId) -> Iterable[TreeToken]:
        """Return the drafts added after `latest`, oldest first."""
        younger = []
        for token_id in reversed(self.objects):
            if token_id <= latest:
                break
            younger.append(self.objects[token_id])
        return reversed(younger)

    def above_tip(self, tokens: int) -> TreeTokenId:
        """Return the id of the committed token `tokens` positions before the tip, or the root if the path is too short."""
        return self.id_at(self.tip.position - tokens)

    def contexts(self, token_ids: Sequence[TreeTokenId], group_size: int = 1) -> Contexts:
        """Return the drafter's context for each of `token_ids`, which must be the tip or its descendants."""
        return Contexts(Trunk(self.trunk_values), tuple(map(self._tail, token_ids)), group_size)

    def last_tokens(self, token_id: TreeTokenId, count: int) -> list[TokenId]:
        """Return up to `count` tokens that end with `token_id`, which must be the tip or one of its descendants."""
        return [*self.trunk_values[-count:], *self._tail(token_id)][-count:]

    def _tail(self, token_id: TreeTokenId) -> tuple[TokenId, ...]:
        """Return the draft tokens on the path from the tip to `token_id`."""
        if (guess := self.guesses.get(token_id)) is not None:
            return (*self._tail(guess.parent), guess.token)
        return tuple([draft.token for draft in self.split_path(token_id)[1]])

    def _parent_id(self, token: TreeToken) -> int:
        return token.parent

    def _committed_token(self, position: int) -> TreeToken:
        token = self.trunk_values[position] if position >= 0 else TokenId(0)
        children = self.trunk_ids[position + 1 : position + 2].tolist()
        return TreeToken(self.id_at(position), self.id_at(position - 1), token, position, children=children)

    def _forget(self, token_ids: Sequence[TreeTokenId]) -> None:
        doomed = list(token_ids)
        while doomed:
            tree_token = self.objects.pop(doomed.pop(), None)
            if tree_token is not None:
                doomed.extend(tree_token.children)
