r"""One session's recurrent states: where they are in its token tree, and which one to extend next.

    root ... checkpoint ... checkpoint ... anchor ... tip - draft state - draft state
                                                          \- draft state

Invariants:
1. States are only a cache. Every live token's input is saved, so it can be replayed from the deepest state above it.
2. The anchor ends at a committed token, or has a snapshot at one. So it computes a short frame that begins with the tip.
3. Other drafts are computed in copies. A draft state becomes the anchor when its last token, or a snapshot, is committed.
4. A session uses at most `capacity` KV cells, including those of replayed tokens, besides the excess of its states.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from dsd_engine.llama_cpp.kv_cache.branches import BranchToken, NewTokens, SessionTree, common_ancestor, is_on_path
from dsd_engine.llama_cpp.kv_cache.image_inputs import ImageInputs
from dsd_engine.llama_cpp.recurrent.checkpoints import Checkpoints
from dsd_engine.llama_cpp.recurrent.pool import SequencePool, State
from dsd_engine.llama_cpp.recurrent.saved_inputs import SavedInputs

MAX_LAG = 4
"""The most committed tokens that are replayed along with new drafts. Beyond it, the anchor catches up in a pass of its own."""
MAX_LAG_IN_FLIGHT = 32
"""The limit on the lag while there are draft states, which catching up discards."""
MAX_DRAFT_STATES = 12
"""More than the frames that a session has in flight between homes."""


@dataclass(slots=True)
class Run:
    """The tokens that a state computes in one pass."""

    tree: "StateTree"
    state: State
    nodes: list[BranchToken]

    @property
    def can_be_padded(self) -> bool:
        """Padding takes the anchor's one rollback, which a frame that continues these drafts would need before a verdict."""
        tree = self.tree
        return self.state is tree.anchor and tree.verifies_in_rounds and tree.waiting[-1:] == self.nodes[-1:]


class StateTree(SessionTree):
    """A session's token tree with its recurrent states."""

    def __init__(self, capacity: int, pool: SequencePool, anchor_sequence: int) -> None:
        super().__init__(capacity)
        self.inputs = SavedInputs(self.tokens)
        self.image_inputs = ImageInputs()
        self.anchor = State(self.tokens.at(-1), anchor_sequence)
        self.checkpoints = Checkpoints(pool)
        self.drafts: list[State] = []
        """The states below the tip, oldest first."""
        self.saved_sequences = 0
        """The number of sequences of the context from which the states were last saved."""
        self._pool = pool
        self._goal: BranchToken | None = None
        """The committed token that the anchor must reach before any draft is computed, if there is one."""
        self._committed = 0
        """The length of the path to the tip."""
        self._rounds = 0
        """The latest frames in a row that were a chain from a committed token on."""

    @property
    def states(self) -> list[State]:
        return [self.anchor, *self.drafts, *self.checkpoints.saved]

    @property
    def verifies_in_rounds(self) -> bool:
        """Whether its client seems to wait for the verdicts of each frame. The first of two may have been a prompt."""
        return self._rounds > 2

    @property
    def spare_drafts(self) -> list[State]:
        """The draft states that another session may take, oldest first: all but one that is still being extended."""
        return [state for state in self.drafts if state.leaf is state.node or state.leaf not in self.waiting]

    def deepest_above(self, node: BranchToken) -> State | None:
        """Return the longest state that ends on the path to `node`, if there is one."""
        return _deepest_above(self.states, node)

    def resumable_length(self, node: BranchToken) -> int:
        """Return how many tokens of the path to `node` need no replay."""
        return self._closest_to(node)[1]

    def add(self, arrival: NewTokens, *, shares_passes: bool = False) -> None:
        """Add a frame's tokens, and decide whether the anchor advances before the drafts are computed."""
        super().add(arrival)
        first, last = self.waiting[0], self.waiting[-1]
        tip = last if arrival.keep is None else self.tokens.get(arrival.keep) or last
        leaves = [node for node in self.waiting if not node.children]
        for leaf in leaves:
            tip = common_ancestor(tip, leaf)
        self.commit(tip)
        self._rounds = self._rounds + 1 if len(leaves) == 1 and not tip.computed else 0
        length = self.anchor.length
        if not tip.computed:
            self.checkpoints.plan_prefill(first.position, self._committed, length, wants_verdicts=arrival.wants_verdicts)

        lag = self._committed - length
        if tip is last or self.checkpoints.planned:
            self._catch_up(tip)
        elif self._rounds and last.position - tip.position <= self._pool.snapshots:
            # Only the anchor's passes keep their graph, and can be padded to the length of other sessions' frames.
            if not self._fits_anchor(last) and (lag > MAX_LAG or shares_passes or self.anchor.excess):
                self._catch_up(tip.above)
        elif lag > (MAX_LAG_IN_FLIGHT if self.drafts else MAX_LAG):
            self._catch_up(tip)

    def replay(self, node: BranchToken, rows: int, *, is_fork: bool = True) -> None:
        """Plan to advance the anchor by at most `rows` tokens towards `node`, at which the next prompt may branch off."""
        self.commit(node)
        self._catch_up(self.tokens.ancestor_at(node, self.anchor.length + rows))
        if is_fork:
            self.checkpoints.plan_fork(node.position + 1, self.anchor.length)
        self.trim(self.anchor)  # Unlike a frame, a replay is not tried again if its pass is refused.

    def commit(self, tip: BranchToken) -> None:
        """Make the state that gets closest to `tip` the anchor, and release the states that cannot continue from it."""
        self._anchor_at(self._closest_to(tip)[0], tip)

    def remove(self, node: BranchToken) -> tuple[BranchToken, list[BranchToken]]:
        """Remove a token and its descendants. A state that contains one of them is rolled back, or else lost."""
        parent, removed = super().remove(node)
        if node.parent is None:
            self.inputs.truncate(node.position)
            self.image_inputs = self.image_inputs.only(self.tokens.trunk_values)
        else:
            for gone in removed:
                del self.inputs.rows[gone.number]
                self.image_inputs.embeddings.pop(gone.number, None)
        for state in (*self.drafts, self.anchor):
            if self.tokens.holds(state.node):
                continue
            if state.node.position - parent.position <= state.reach:
                state.retreat(parent)
            elif state is self.anchor:
                self._anchor_at(_deepest_above(self.checkpoints.saved, parent), parent)
            else:
                self.drop_drafts([state])
        return parent, removed

    def drop_states(self) -> None:
        """Release all states. Work in progress starts again from the root."""
        goal = self._goal
        self._anchor_at(None, self.tokens.at(-1))
        self._goal = goal

    def drop_drafts(self, states: Iterable[State]) -> None:
        for state in list(states):
            self.drafts.remove(state)
            self._pool.release(state)

    def settle_anchor(self) -> None:
        """Leave the anchor at a committed token, with neither excess nor snapshots."""
        if self.anchor.length > self._committed and self.anchor.reach:
            self.drop_drafts(self.drafts)
            self.anchor.retreat(self.tokens.ancestor_at(self.anchor.node, self._committed))
        self.trim(self.anchor)
        self.anchor.reach = 0

    def trim(self, state: State) -> bool:
        """Roll a state's excess back. If llama.cpp refuses, give the state up for a replay, and return False."""
        if self._pool.trim(state):
            return True
        self.give_up(state)
        return False

    def give_up(self, state: State) -> None:
        """Release a state that has become useless. The anchor returns to its deepest checkpoint, without draft states."""
        if state is self.anchor:
            lost, goal, planned = state.node, self._goal, self.checkpoints.planned
            committed = self._committed
            self._anchor_at(_deepest_above(self.checkpoints.saved, lost), lost)
            self._committed, self.checkpoints.planned = committed, planned
            reached = self.tokens.ancestor_at(lost, committed)
            self._goal = goal if goal and goal.position >= reached.position else reached
        else:
            self.drop_drafts([state])

    def next_run(self, rows: int, borrow: Callable[["StateTree"], bool]) -> Run | None:
        """Return up to `rows` tokens to compute, or None if there are none, or no sequence for them yet.

        `borrow` frees a sequence for a draft state, or returns False.
        """
        # Backwards, the first waiting token is always a leaf, and the likeliest branch gets the newest state.
        while self.waiting and self.waiting[-1].computed:
            self.waiting.pop()
        if self.checkpoints.planned:
            if not self.trim(self.anchor):
                return self.next_run(rows, borrow)
            self.checkpoints.take_due(self.anchor)
        goal = self._goal
        if goal and self.anchor.node.position < goal.position and self.tokens.holds(goal):
            planned = self.checkpoints.planned
            return self._run(self.anchor, self.tokens.ancestor_at(goal, planned[0][0]) if planned else goal, rows)
        if not self.waiting:
            return None

        leaf = self.waiting[-1]
        if self.drafts and self.drafts[-1].leaf is leaf:
            return self._run(self.drafts[-1], leaf, rows)
        base = _deepest_above([self.anchor, *self.drafts], leaf)
        if base is None or (base is self.anchor and base.excess and base.length > self._committed):
            self.settle_anchor()
            return self.next_run(rows, borrow)
        if self._fits_anchor(leaf) and leaf.position - base.node.position <= rows:
            return self._run(base, leaf, rows)
        if base is self.anchor and not self.trim(base):
            return self.next_run(rows, borrow)
        is_rolled_back = base.is_rolled_back or base.excess > 0
        state = self._draft_state(base, leaf, borrow, may_copy=base is self.anchor or not is_rolled_back)
        return None if state is None else self._run(state, leaf, rows)

    def _closest_to(self, token: BranchToken) -> tuple[State | None, int]:
        """Return the state that can return to the most tokens of the path to `token`, if any can, and their number."""
        length = self.anchor.length_towards(token)
        best, longest = (None, 0) if length is None else (self.anchor, length)
        # The anchor continues its checkpoints, so they get closer only if it cannot return.
        for state in self.drafts if best else self.states:
            length = state.length_towards(token)
            if length is not None and (best is None or length > longest):
                best, longest = state, length
        return best, longest

    def _fits_anchor(self, leaf: BranchToken) -> bool:
        """Return whether the anchor can compute all waiting tokens, and keep a snapshot at a committed one."""
        is_short = leaf.position - self.anchor.node.position <= self._pool.snapshots + 1
        return self._rounds > 0 and is_short and not self.drafts and self.anchor.length < self._committed

    def _run(self, state: State, end: BranchToken, rows: int) -> Run:
        """Return the first `rows` tokens that a state lacks on the path to `end`."""
        below_trunk, length = [], state.length
        while end.position >= length and end.parent is not None:
            below_trunk.append(end)
            end = end.parent
        in_trunk = map(self.tokens.at, range(length, end.position + 1)[:rows])
        return Run(self, state, [*in_trunk, *reversed(below_trunk)][:rows])

    def _anchor_at(self, best: State | None, tip: BranchToken) -> None:
        """Make `best` the anchor. It can return to the path to `tip`, and None stands for the root."""
        for state in self.drafts.copy():
            continues_best = best is not None and best in state.sources() and is_on_path(tip, state.node)
            if state is not best and not continues_best:
                self.drop_drafts([state])
        if best is None:
            self._pool.release(self.anchor)
            self.anchor = State(self.tokens.at(-1), self._pool.take())
        elif best in self.drafts:
            self._pool.release(self.anchor)
            self.drafts.remove(best)
            self.anchor, best.source = best, None
        elif best is not self.anchor:
            self._pool.restore(self.anchor, best)
        if self.anchor.reach and not is_on_path(tip, self.anchor.node):
            self.anchor.retreat(common_ancestor(self.anchor.node, tip))
        self.checkpoints.truncate(self.anchor.length)
        self._committed, self._goal = tip.position + 1, None

    def _fold(self, last: int) -> None:
        super()._fold(last)
        self.inputs.stack()

    def _unfold(self, length: int) -> None:
        self.inputs.unstack(length)
        super()._unfold(length)

    def _relink(self, current: Callable[[BranchToken], BranchToken]) -> None:
        self._goal = self._goal and current(self._goal)
        for state in self.states:
            state.node = current(state.node)

    def _catch_up(self, goal: BranchToken) -> None:
        self.drop_drafts(self.drafts)  # they would hold a second copy of the KV cells that the anchor gains
        self._goal = goal

    def _draft_state(
        self, base: State, leaf: BranchToken, borrow: Callable[["StateTree"], bool], *, may_copy: bool
    ) -> State | None:
        """Return a state in which to compute `leaf`: a copy of `base` or, failing that, that draft state itself.

        Other branches are evicted first. The older states of the leaf's own branch stay, as they are the next anchors.
        """

        def has_sequence() -> bool:
            return len(self.drafts) < MAX_DRAFT_STATES and borrow(self)

        branch = {base, *base.sources()}
        for other in [state for state in self.drafts if state not in branch]:
            if self._cells() + leaf.position + 1 - base.length > self.capacity or (may_copy and not has_sequence()):
                self.drop_drafts([other])
        if may_copy and has_sequence():
            state = State(base.node, self._pool.take(self._pool.copyable(base)))
        elif base is self.anchor:
            return None
        else:
            self.drafts.remove(base)
            state = State(base.node, base.sequence, excess=base.excess)
        state.source, state.leaf = base, leaf
        self.drafts.append(state)
        return state

    def _cells(self) -> int:
        """Return the number of KV cells in use."""
        segments = {each for state in self.drafts for each in (state, *state.sources())}
        return self.anchor.length + sum(state.length - state.source.length for state in segments if state.source)


def _deepest_above(states: Iterable[State], node: BranchToken) -> State | None:
    deepest = None
    for state in states:
        if (deepest is None or state.length > deepest.length) and is_on_path(state.node, node):
            deepest = state
    return deepest
