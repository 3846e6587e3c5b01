r"""One session's recurrent states: where they are in its token tree, and which one to extend next.

    root ... checkpoint ... checkpoint ... anchor ... tip - draft state - draft state
                                                          \- draft state

A state cannot be rolled back, so a llama.cpp sequence is only ever copied whole, extended, or removed whole. llama.cpp accepts
a partial copy, and a partial removal with `n_rs_seq`, but then computes wrong logits.

Invariants:
1. States are only a cache. Every live token's input is saved, so it can be replayed from the deepest state above it.
2. The anchor ends at a committed token. Checkpoints are earlier copies of it, and share its KV cells.
3. Drafts are computed in descendants of the anchor. A draft state becomes the anchor when its last token is committed.
4. A session uses at most STATES_PER_SESSION sequences, and at most `capacity` KV cells including those of replayed tokens.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from enum import Enum
from heapq import heappop, heappush

from dsd_core.backends.llama_cpp.kv_cache.branches import BranchToken, NewTokens, SessionTree, common_ancestor, is_on_path
from dsd_core.backends.llama_cpp.kv_cache.sequences import Copy, Operation, Remove
from dsd_core.backends.llama_cpp.passes.image_inputs import ImageInputs
from dsd_core.backends.llama_cpp.recurrent.saved_inputs import SavedInputs
from dsd_core.decoding.prefix_hashes import BLOCK
from dsd_core.gguf.recurrent import STATES_PER_SESSION

MAX_LAG = 4
"""The most committed tokens that are replayed along with new drafts. Beyond it, the anchor catches up in a pass of its own."""
MAX_LAG_IN_FLIGHT = 32
"""The same limit while there are draft states, which catching up discards."""
PROMPT_TAIL = 8
"""The minimum tokens between a prompt's checkpoint and its end. Chat templates rewrite the last few in the next turn."""


class Checkpoint(Enum):
    """The places to which later requests usually return."""

    PROMPT = "shortly before the end of the latest question, from where a template may rewrite a whole tool loop"
    STEP = "shortly before the end of the latest prompt that ends with a tool's result, or that precedes the latest question"
    FORK = "where a prompt left the cached text, such as the end of a system prompt"


@dataclass(slots=True)
class SequencePool:
    """The unused sequence ids of a context, and the operations to apply before its next pass."""

    free: list[int] = field(default_factory=list)
    due: list[Operation] = field(default_factory=list)

    def take(self, source: int | None = None) -> int:
        """Return an empty sequence, or a copy of `source`."""
        sequence = heappop(self.free)
        if source is not None:
            self.due.append(Copy(source, sequence, 0, -1))
        return sequence

    def release(self, sequence: int) -> None:
        self.due.append(Remove(sequence, 0))
        heappush(self.free, sequence)


@dataclass(slots=True, eq=False)
class State:
    """A llama.cpp sequence that holds the path to `node`."""

    node: BranchToken
    sequence: int
    source: "State | None" = None
    """The state that this draft state continues, and whose KV cells it shares."""
    leaf: BranchToken | None = None
    """The token that this draft state was made to reach, which may take several passes."""

    @property
    def length(self) -> int:
        return self.node.position + 1

    def sources(self) -> "Iterator[State]":
        state = self.source
        while state is not None:
            yield state
            state = state.source


class StateTree(SessionTree):
    """A session's token tree with its recurrent states."""

    def __init__(self, capacity: int, pool: SequencePool) -> None:
        super().__init__(capacity)
        self.inputs = SavedInputs(self.tokens)
        self.image_inputs = ImageInputs()
        self.anchor = State(self.tokens.at(-1), pool.take())
        self.checkpoints: dict[Checkpoint, State] = {}
        self.prompt_checkpoint = Checkpoint.PROMPT
        """The checkpoint that moves along with the prefill."""
        self.is_new_request = True
        """Whether the checkpoints are still those of earlier requests."""
        self.drafts: list[State] = []
        """The states below the tip, oldest first."""
        self.saved_sequences = 0
        """The number of sequences of the context from which the states were last saved."""
        self._pool = pool
        self._goal = self.tokens.at(-1)
        """The committed token that the anchor must reach before any draft is computed."""
        self._planned: tuple[Checkpoint, int] | None = None
        """The checkpoint to take when the anchor has this many tokens."""

    @property
    def states(self) -> list[State]:
        return [self.anchor, *self.drafts, *self.checkpoints.values()]

    def deepest_above(self, node: BranchToken) -> State | None:
        """Return the longest state on the path to `node`, if there is one."""
        for state in sorted(self.states, key=lambda state: -state.length):
            if is_on_path(state.node, node):
                return state
        return None

    def add(self, arrival: NewTokens) -> None:
        """Add a frame's tokens, and decide whether the anchor advances before the drafts are computed."""
        super().add(arrival)
        last = self.waiting[-1]
        tip = last if arrival.keep is None else self.tokens.get(arrival.keep) or last
        parents = {node.parent for node in self.waiting}
        for leaf in (node for node in self.waiting if node not in parents):
            tip = common_ancestor(tip, leaf)
        self.commit(tip)
        if tip is last or tip.position + 1 - self.anchor.length > (MAX_LAG_IN_FLIGHT if self.drafts else MAX_LAG):
            self._catch_up(tip)
        if not tip.computed and tip is not self.waiting[0]:
            self._plan_prompt_checkpoint(self.waiting[0].position, tip.position + 1, is_last_chunk=arrival.wants_verdicts)

    def replay(self, node: BranchToken, rows: int) -> None:
        """Plan to advance the anchor by at most `rows` tokens towards `node`, at which the next prompt branches off."""
        self.commit(node)
        self._catch_up(self.tokens.ancestor_at(node, self.anchor.length + rows))
        if (boundary := (node.position + 1) // BLOCK * BLOCK) > self.anchor.length:
            self._planned = Checkpoint.FORK, boundary

    def commit(self, tip: BranchToken) -> None:
        """Make the deepest state above `tip` the anchor, and release the states that cannot continue from it."""
        best = self.deepest_above(tip)
        length = best.length if best else 0
        self.drop_drafts(
            state
            for state in self.drafts
            if state is not best
            and (best is None or best not in state.sources() or not is_on_path(tip, state.node))
        )
        for kind in [kind for kind, state in self.checkpoints.items() if state.length > length]:
            self._pool.release(self.checkpoints.pop(kind).sequence)
        if best is not self.anchor:
            self._pool.release(self.anchor.sequence)
            if best is not None and best in self.drafts:
                self.drafts.remove(best)
                self.anchor, best.source = best, None
            else:
                self.anchor = self.copy_of(best) if best else State(self.tokens.at(-1), self._pool.take())
        self._goal, self._planned = self.anchor.node, None

    def remove(self, node: BranchToken) -> tuple[BranchToken, list[BranchToken]]:
        """Remove a token, its descendants, and every state that contains one of them."""
        parent, removed = super().remove(node)
        if node.parent is None:
            self.inputs.truncate(node.position)
            self.image_inputs = self.image_inputs.only(self.tokens.trunk_values)
        else:
            for gone in removed:
                del self.inputs.rows[gone.number]
                self.image_inputs.embeddings.pop(gone.number, None)
        self.drop_drafts(state for state in self.drafts if not self.tokens.holds(state.node))
        if not self.tokens.holds(self.anchor.node):
            self.commit(parent)
        return parent, removed

    def drop_states(self) -> None:
        """Release all states. Work in progress starts again from the root."""
        goal = self._goal
        self.commit(self.tokens.at(-1))
        self._goal = goal

    def copy_of(self, state: State) -> State:
        return State(state.node, self._pool.take(state.sequence if state.length else None))

    def next_run(self, rows: int) -> tuple[State, list[BranchToken]] | None:
        """Return a state and up to `rows` tokens that the caller may append to it, or None when all are computed."""
        if self._planned and self._planned[1] == self.anchor.length:
            self._take_checkpoint(self._planned[0])
        if self.anchor.length <= self._goal.position and self.tokens.holds(self._goal):
            stop = self.tokens.ancestor_at(self._goal, self._planned[1]) if self._planned else self._goal
            return self.anchor, self._run(self.anchor, stop, rows)
        # Backwards, the first waiting token is always a leaf, and the likeliest branch gets the newest state.
        while self.waiting and self.waiting[-1].computed:
            self.waiting.pop()
        if not self.waiting:
            return None
        leaf = self.waiting[-1]
        state = self.drafts[-1] if self.drafts and self.drafts[-1].leaf is leaf else self._draft_state(leaf)
        return state, self._run(state, leaf, rows)

    def _run(self, state: State, end: BranchToken, rows: int) -> list[BranchToken]:
        """Return the first `rows` tokens that a state lacks on the path to `end`."""
        below_trunk = []
        while end.position >= state.length and end.parent is not None:
            below_trunk.append(end)
            end = end.parent
        in_trunk = map(self.tokens.at, range(state.length, end.position + 1)[:rows])
        return [*in_trunk, *reversed(below_trunk)][:rows]

    def _fold(self, last: int) -> None:
        super()._fold(last)
        self.inputs.stack()

    def _unfold(self, length: int) -> None:
        self.inputs.unstack(length)
        super()._unfold(length)

    def _relink(self, current: Callable[[BranchToken], BranchToken]) -> None:
        self._goal = current(self._goal)
        for state in self.states:
            state.node = current(state.node)

    def _catch_up(self, goal: BranchToken) -> None:
        self.drop_drafts(self.drafts)  # they would hold a second copy of the KV cells that the anchor gains
        self._goal = goal

    def _plan_prompt_checkpoint(self, start: int, stop: int, *, is_last_chunk: bool) -> None:
        """Move the checkpoint along with the prefill of positions [start, stop).

        Its best place is the last block boundary before the prompt's tail, since the prefix cache matches whole blocks. Only
        the last chunk is split for that. A checkpoint at the start of a chunk costs no pass.
        """
        boundary = (stop - PROMPT_TAIL) // BLOCK * BLOCK
        latest = max((state.length for state in self.checkpoints.values()), default=0)
        crosses_boundary = not is_last_chunk and -start % BLOCK < stop - start
        if is_last_chunk and boundary >= self.anchor.length:
            length = boundary
        elif stop - start >= PROMPT_TAIL and (crosses_boundary or start - latest > 2 * BLOCK):
            length = start
        else:
            return
        if length > latest:
            self._planned = self.prompt_checkpoint, length

    def _take_checkpoint(self, kind: Checkpoint) -> None:
        """Copy the anchor. A new question keeps the last checkpoint before it, or editing it would replay all tokens."""
        if kind is Checkpoint.PROMPT and self.is_new_request and kind in self.checkpoints:
            question, step = self.checkpoints[kind], self.checkpoints.get(Checkpoint.STEP)
            if step is None or step.length < question.length:
                self.checkpoints[Checkpoint.STEP] = self.checkpoints.pop(kind)
                if step is not None:
                    self._pool.release(step.sequence)
        self.is_new_request &= kind is Checkpoint.FORK
        if kind in self.checkpoints:
            self._pool.release(self.checkpoints[kind].sequence)
        self.checkpoints[kind], self._planned = self.copy_of(self.anchor), None

    def _draft_state(self, leaf: BranchToken) -> State:
        """Return a state in which to compute `leaf`: a copy of the deepest one above it or, failing that, that state itself.

        Other branches are evicted first. The older states of the leaf's own branch stay, as they are the next anchors.
        """
        base = self.deepest_above(leaf)
        assert base is not None, "the anchor is above every waiting token"
        branch = {base, *base.sources()}
        for other in [state for state in self.drafts if state not in branch]:
            if len(self.states) == STATES_PER_SESSION or self._cells() + leaf.position + 1 - base.length > self.capacity:
                self.drop_drafts([other])
        if len(self.states) == STATES_PER_SESSION:
            self.drafts.remove(base)
            state = State(base.node, base.sequence)
        else:
            state = self.copy_of(base)
        state.source, state.leaf = base, leaf
        self.drafts.append(state)
        return state

    def _cells(self) -> int:
        """Return the number of KV cells in use."""
        segments = {each for state in self.drafts for each in (state, *state.sources())}
        return self.anchor.length + sum(state.length - state.source.length for state in segments if state.source)

    def drop_drafts(self, states: Iterable[State]) -> None:
        for state in list(states):
            self.drafts.remove(state)
            self._pool.release(state.sequence)
