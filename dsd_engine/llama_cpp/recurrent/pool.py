"""The sequences of a recurrent span's context, and all that llama.cpp can correctly do with a state.

A state is copied whole, extended, or removed whole. llama.cpp also accepts a partial copy, but then computes wrong logits.

With `snapshots`, a pass of up to that many rows and one more keeps the state after each row, and the sequence can be rolled
back to one of them, once. The rollback takes effect in the sequence's next pass. A copy that is made before then is wrong.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from heapq import heappop, heappush
from itertools import count

from dsd_engine.llama_cpp.ipc.cache_copies import FIRST_HOST_SEQUENCE
from dsd_engine.llama_cpp.kv_cache.branches import BranchToken, common_ancestor, is_on_path
from dsd_engine.llama_cpp.kv_cache.sequences import Copy, Operation, Remove
from dsd_engine.llama_cpp.recurrent.state_cells import StateCells

ApplyDue = Callable[[], bool]
"""Applies the pool's due operations, which end with a rollback. Returns False if llama.cpp refuses that."""


@dataclass(slots=True, eq=False)
class State:
    """A sequence that holds the path to `node`."""

    node: BranchToken
    sequence: int
    source: "State | None" = None
    """The state that this draft state continues, and whose KV cells it shares."""
    leaf: BranchToken | None = None
    """The token that this draft state was made to reach, which may take several passes."""
    reach: int = 0
    """The tokens up to `node` that a rollback can still remove."""
    excess: int = 0
    """The rows after `node` that the sequence holds until it is rolled back: rejected drafts, or padding."""
    is_rolled_back: bool = False
    """Whether a rollback has yet to take effect."""

    @property
    def length(self) -> int:
        return self.node.position + 1

    @property
    def is_checkpoint(self) -> bool:
        """Whether it lies in host memory, and has no KV cache."""
        return self.sequence >= FIRST_HOST_SEQUENCE

    def sources(self) -> "Iterator[State]":
        state = self.source
        while state is not None:
            yield state
            state = state.source

    def length_towards(self, token: BranchToken) -> int | None:
        """Return the most tokens of the path to `token` that it can return to, or None if it has left that path for good."""
        if not self.reach:
            return self.length if is_on_path(self.node, token) else None
        length = common_ancestor(self.node, token).position + 1
        return length if length >= self.length - self.reach else None

    def retreat(self, ancestor: BranchToken) -> None:
        """End at a token within reach. The one rollback that llama.cpp allows is put off until the state is used."""
        rows = self.node.position - ancestor.position
        self.node, self.reach, self.excess = ancestor, self.reach - rows, self.excess + rows


class SequencePool:
    """The unused sequences of a context, and the operations to apply before its next pass."""

    def __init__(self, apply_due: ApplyDue = lambda: False) -> None:
        self._apply_due = apply_due
        self._host_sequences = count(FIRST_HOST_SEQUENCE)
        self.reset(0, 0)

    def reset(self, sequences: int, snapshots: int) -> None:
        """Start over with a new, empty context."""
        self.snapshots = snapshots
        self.free = list(range(sequences))
        self.due: list[Operation] = []
        self._cells = StateCells(sequences)

    def take(self, source: State | None = None) -> int:
        """Return an empty sequence, or one with all that `source` holds. Its state is right only if that is `copyable`."""
        sequence = heappop(self.free)
        if source is not None and source.length:
            self.due.append(Copy(source.sequence, sequence, 0, -1))
            self._cells.share(source.sequence, sequence)
        return sequence

    def release(self, state: State) -> None:
        """Free a state, or a checkpoint."""
        self.due.append(Remove(state.sequence, 0))
        if not state.is_checkpoint:
            self._cells.clear(state.sequence)
            heappush(self.free, state.sequence)

    def new_checkpoint(self, node: BranchToken, source: State | None = None) -> State:
        """Return a checkpoint with the state of `source`, which has no excess. Without one, the caller must fill it."""
        checkpoint = State(node, next(self._host_sequences))
        if source is not None:
            self.due.append(Copy(source.sequence, checkpoint.sequence, 0, -1))
        return checkpoint

    def restore(self, state: State, checkpoint: State) -> None:
        """Return `state` to a checkpoint on its path."""
        self.due += [Copy(checkpoint.sequence, state.sequence, 0, -1), Remove(state.sequence, checkpoint.length)]
        state.node = checkpoint.node
        self.on_restored(state)

    def restored(self, checkpoint: State, anchor: State) -> State:
        """Return a new sequence with a checkpoint's state, and the KV cache that `anchor` has up to there."""
        state = State(anchor.node, self.take(anchor))
        self.restore(state, checkpoint)
        return state

    def on_restored(self, state: State) -> None:
        """Note that a state has been loaded from a saved copy."""
        state.reach, state.excess, state.is_rolled_back = 0, 0, False
        self._cells.clear(state.sequence)
        self._cells.place([state.sequence])

    def trim(self, state: State) -> bool:
        """Roll a state's excess back now, for a copy. Return False if llama.cpp refuses, which leaves the state useless."""
        if state.excess:
            self.due.append(Remove(state.sequence, state.length))
            if not self._apply_due():
                return False
            state.reach, state.excess, state.is_rolled_back = 0, 0, True
        return True

    def copyable(self, state: State) -> State:
        """Let the rollback of a trimmed state take effect without a pass, by copying it onto itself. Return the state."""
        if state.is_rolled_back:
            self.due.append(Copy(state.sequence, state.sequence, 0, -1))
            self.on_restored(state)
        return state

    def displaced_by(self, states: Sequence[State]) -> set[int]:
        """Return the other sequences that would lose their snapshots to a pass of `states`."""
        return self._cells.displaced_by([state.sequence for state in states]) if self.snapshots else set()

    def before_pass(self) -> Callable[[], list[Operation]]:
        """Return a function that undoes the next `on_pass`, and returns the operations that were due before it."""
        due, cells = list(self.due), self._cells.copy()

        def restore() -> list[Operation]:
            self._cells = cells
            return due

        return restore

    def on_pass(self, states: Sequence[State]) -> None:
        """Note a pass that extends `states`, in the order of its rows.

        Their rollbacks are its last operations, so that a refusal harms only the states of this pass.
        """
        self.due += [Remove(state.sequence, state.length) for state in states if state.excess]
        self._cells.place([state.sequence for state in states])
