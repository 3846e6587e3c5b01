r"""Maps the branches of each session's token tree to sequences of llama.cpp's KV cache.

    token tree       a - b - c        sequence 0: a b c         each cached leaf ends one sequence, and a token
                          \- d        sequence 1: a b d         belongs to the sequences of all leaves below it

Invariants:
1. A row attends to everything in its sequences up to its position, so they must hold exactly its ancestors.
2. A sequence's positions are consecutive, and all sequences of a row have the same prefix.
3. Sequences are scarce. Each session gets a fair share, and more without contention. An idle leaf can be evicted to free its
   sequence; its tokens are recomputed if a child arrives.
4. A row without a sequence waits for the next pass. Each pass computes at least one row, so no row starves.
5. With sliding-window attention, llama.cpp reuses cells that belong to a single sequence and lie outside its last token's
   window. Rolling back rejected drafts needs those cells again, so a guard sequence also holds each session's tokens.
6. Copying or removing a prefix takes time in proportion to its length. So the sequence of a rejected branch is parked: it keeps
   its live prefix for the session's next branch. Any session takes parked sequences before a leaf is evicted.

This module only plans. The caller must run each pass before requesting the next.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from heapq import heappop, heappush

from dsd_engine.llama_cpp.kv_cache.branches import (
    ROOT,
    BranchToken,
    NewTokens,
    Row,
    SessionTree,
    common_ancestor,
    is_awaited,
    sequence_through,
    tail_of,
)


@dataclass(frozen=True, slots=True)
class Remove:
    """A KV cache operation that removes the positions from `start` on from a sequence."""

    sequence: int
    start: int


@dataclass(frozen=True, slots=True)
class Copy:
    """A KV cache operation that shares positions [start, stop) of `source` with `target`."""

    source: int
    target: int
    start: int
    stop: int


Operation = Remove | Copy


@dataclass(slots=True)
class Pass:
    """One planned forward pass: KV cache operations to apply first, then a batch of rows."""

    operations: list[Operation]
    rows: list[Row]
    undo: "Callable[[], list[Operation]] | None" = field(default=None, compare=False, repr=False)
    """Returns a recurrent planner to its state before a late frame's pass, and the operations that are due all the same."""

    def take_back(self) -> "Pass":
        """Return what must run in place of the latest pass, whose late inputs have not come. Its new tokens must be freed."""
        if self.undo is not None:
            return Pass(self.undo(), [])
        return Pass(self.operations, [row for row in self.rows if row.index is None])


class Planner(ABC):
    """Assigns the tokens of all sessions to `count` sequences. Recurrent layers have their own in `recurrent/planner.py`."""

    count: int

    @abstractmethod
    def open(self, capacity: int) -> SessionTree: ...

    @abstractmethod
    def open_prefix(self, capacity: int, length: int) -> SessionTree:
        """Open a session that starts with the tokens 1 to `length`. The caller restores their KV cells."""

    @abstractmethod
    def copy_prefix(self, source: SessionTree, line: Sequence[int], capacity: int) -> SessionTree:
        """Open a session that shares the KV cells of `line`, a fully cached path in another session's tree."""

    @abstractmethod
    def close(self, branches: SessionTree) -> None: ...

    @abstractmethod
    def grow(self, count: int) -> None:
        """Raise the number of available sequences to `count`."""

    @abstractmethod
    def free(self, branches: SessionTree, rows: Iterable[int]) -> None:
        """Remove the given tree tokens and their descendants. No later token may have one of them as its parent."""

    @abstractmethod
    def plan(self, arrivals: Sequence[NewTokens], *, rows: int, asked: int) -> Iterator[Pass]:
        """Yield passes of at most `rows` rows, `asked` of them with logits, until all new tokens are computed."""

    @abstractmethod
    def take_due(self) -> list[Operation]:
        """Return the pending KV cache operations, which the caller must apply."""

    @abstractmethod
    def settle(self) -> Pass:
        """Return a pass without rows, after which the KV cache may be saved or restored."""

    def on_failed_pass(self, planned: Pass) -> set[SessionTree]:
        """Return the sessions that cannot go on, because the rows that the pass should have recomputed count as cached."""
        return {row.branches for row in planned.rows if row.index is None}

    def keep(self, branches: SessionTree, line: Sequence[int]) -> None:
        """Prune the tree to the fully cached path `line`, and renumber it as 1, 2, ..."""
        tokens = branches.tokens
        beside = tokens.objects.keys() - line[len(tokens.trunk_ids) :]
        self.free(branches, [*tokens.trunk_ids[len(line) : len(line) + 1], *beside])
        branches.rename(line)

    def cut(self, branches: SessionTree, length: int) -> None:
        """Truncate a cached prefix to `length` tokens."""
        self.free(branches, [length + 1])
        branches.highest = length


class SequenceAllocator(Planner):
    """An allocator of llama.cpp sequence ids. A session needs at least one, or two with sliding-window attention."""

    def __init__(self, count: int, *, saved_inputs: int, window: int = 0) -> None:
        """Manage `count` sequences.

        The caller must save the inputs of each session's last `saved_inputs` tokens for recomputation. `window` is the sliding
        window in tokens, or 0 if the model has none.
        """
        self.count = 0
        self.window = window
        self._saved_inputs = saved_inputs
        self._free: list[int] = []
        self._free_guards: list[int] = []
        self._sessions: list[SessionTree] = []
        self._due: list[Operation] = []
        """KV cache operations to apply before the next forward pass."""
        self.grow(count)

    def open(self, capacity: int) -> SessionTree:
        branches = SessionTree(capacity)
        if self.window:
            branches.guard = heappop(self._free_guards)
        self._sessions.append(branches)
        return branches

    def open_prefix(self, capacity: int, length: int) -> SessionTree:
        """Open a session that starts with a prefix of `length` tokens, with ids 1, 2, ...

        The prefix has no saved inputs. The last token's sequence and the guard are empty, and the caller must fill both before
        the next pass.
        """
        branches = self.open(capacity)
        branches.begin(length, length + self._saved_inputs)
        if length:
            planner = _PassBuilder(self, [branches], 0, 0)
            branches.end(planner.take_for(branches), branches.tokens[length])
            self._due = planner.operations
        return branches

    def copy_prefix(self, source: SessionTree, line: Sequence[int], capacity: int) -> SessionTree:
        branches = self.open_prefix(capacity, len(line))
        for sequence in branches.tips:
            self._due.append(Copy(sequence_through(source.tokens[line[-1]]), sequence, 0, len(line)))
            branches.changed(0)
        return branches

    def keep(self, branches: SessionTree, line: Sequence[int]) -> None:
        super().keep(branches, line)
        branches.number += self._saved_inputs  # invalidates the saved inputs

    def settle(self) -> Pass:
        """Return an empty pass that applies pending operations and updates all guards, so llama.cpp may allocate cells."""
        return _PassBuilder(self, [], 0, 0).plan()

    def close(self, branches: SessionTree) -> None:
        for sequence in (*branches.tips, *branches.parked):
            self._release(sequence)
        if branches.guard is not None:
            self._due.append(Remove(branches.guard, 0))
            heappush(self._free_guards, branches.guard)
        self._sessions.remove(branches)

    def grow(self, count: int) -> None:
        for sequence in range(self.count, count):
            heappush(self._free_guards if self.window and sequence % 2 else self._free, sequence)
        self.count = count

    def free(self, branches: SessionTree, rows: Iterable[int]) -> None:
        for token in branches.to_free(rows):
            self._cut(branches, token)

    def plan(self, arrivals: Sequence[NewTokens], *, rows: int, asked: int) -> Iterator[Pass]:
        """Plan the passes. If a session's `is_lost` is set meanwhile, its remaining tokens are skipped."""
        for arrival in arrivals:
            arrival.branches.add(arrival)
        sessions = [arrival.branches for arrival in arrivals]
        while any(branches.waiting for branches in sessions):
            planned = _PassBuilder(self, sessions, rows, asked).plan()
            if planned.rows:
                yield planned
            else:
                self._due = planned.operations

    @property
    def share(self) -> int:
        """Each session's fair share of sequences under contention."""
        return self.count // (2 if self.window else 1) // max(1, len(self._sessions))

    def take_due(self) -> list[Operation]:
        due, self._due = self._due, []
        return due

    def take_free(self) -> int | None:
        return heappop(self._free) if self._free else None

    def unguarded(self) -> list[SessionTree]:
        """Return the sessions that have filled the sliding window and whose guard sequence is out of date."""
        if not self.window:
            return []
        return [each for each in self._sessions if each.unguarded is not None and each.deepest + 1 >= self.window]

    def by_sequence_count(self) -> list[SessionTree]:
        """Return the sessions in descending order of the number of sequences that they use."""
        return sorted(self._sessions, key=lambda branches: len(branches.tips), reverse=True)

    def is_forgotten(self, branches: SessionTree, token: BranchToken) -> bool:
        return branches.number - token.number > self._saved_inputs

    def _release(self, sequence: int) -> None:
        self._due.append(Remove(sequence, 0))
        heappush(self._free, sequence)

    def _cut(self, branches: SessionTree, token: BranchToken) -> None:
        """Remove a tree token and its descendants. Its parent may become the end of a sequence."""
        parent, removed = branches.remove(token)
        branches.changed(token.position)
        ended = []
        for gone in removed:
            if gone.sequence is not None:
                del branches.tips[gone.sequence]
                ended.append(gone.sequence)
        ended += [sequence for sequence, last in branches.parked.items() if not branches.tokens.holds(last)]
        for sequence in ended:
            self._due.append(Remove(sequence, parent.position + 1))
            branches.parked[sequence] = parent
        if ended and parent.id != ROOT and not parent.is_held:
            del branches.parked[ended[0]]
            branches.end(ended[0], parent)


class _PassBuilder:
    """The builder of one forward pass, which assigns sequences to waiting tree tokens."""

    def __init__(self, sequences: SequenceAllocator, sessions: Sequence[SessionTree], rows: int, asked: int) -> None:
        self._sequences = sequences
        self._sessions = sessions
        self._max_rows = rows
        self._max_asked = asked
        self._asked = 0
        self._pass = Pass(sequences.take_due(), [])
        self._placed: list[BranchToken] = []

    @property
    def operations(self) -> list[Operation]:
        return self._pass.operations

    def take_for(self, branches: SessionTree) -> int:
        """Return an empty sequence for a session that has none."""
        sequence = self._take(branches, branches.base, is_bounded=False)
        assert sequence is not None, "there is a sequence for each session"
        return sequence

    def plan(self) -> Pass:
        # Place each session's fair share first, so that a wide tree does not delay other sessions.
        for is_bounded in (True, False) if len(self._sessions) > 1 else (False,):
            for branches in self._sessions:
                self._place_all(branches, is_bounded)
        for branches in self._sequences.unguarded():
            self._guard(branches)
        for token in self._placed:
            token.row = None
        return self._pass

    def _place_all(self, branches: SessionTree, is_bounded: bool) -> None:
        waiting = []
        for at, token in enumerate(branches.waiting):
            if len(self._pass.rows) == self._max_rows:
                waiting += branches.waiting[at:]
                break
            if not self._place(branches, token, is_bounded):
                waiting.append(token)
        branches.waiting = [] if branches.is_lost else waiting

    def _place(self, branches: SessionTree, token: BranchToken, is_bounded: bool) -> bool:
        """Add a tree token to the pass, after any evicted ancestors. Return False if it has to wait."""
        evicted, ancestor = [], token.above
        if not ancestor.computed:
            return False
        while not ancestor.cached:
            evicted.append(ancestor)
            ancestor = ancestor.above
        if evicted and self._sequences.is_forgotten(branches, evicted[-1]):
            branches.is_lost = True
            return False
        if evicted and not all(self._put(branches, each, is_bounded) for each in reversed(evicted)):
            return False
        return self._put(branches, token, is_bounded)

    def _put(self, branches: SessionTree, token: BranchToken, is_bounded: bool) -> bool:
        """Append a tree token to a sequence that ends at its parent. Return False if no row or sequence is available."""
        is_asked = token.is_asked and not token.computed
        if len(self._pass.rows) == self._max_rows or (is_asked and self._asked == self._max_asked):
            return False
        if token.above.sequence is None and not self._branch_off(branches, token.above, is_bounded):
            return False
        sequence, token.above.sequence = token.above.sequence, None
        assert sequence is not None, "a sequence ends at the parent"
        branches.end(sequence, token)
        token.row = Row(branches, token.number, None if token.computed else token.index, token.position, is_asked, [sequence])
        token.computed = token.cached = True
        self._asked += is_asked
        self._pass.rows.append(token.row)
        branches.changed(token.position)
        self._placed.append(token)
        return True

    def _branch_off(self, branches: SessionTree, token: BranchToken, is_bounded: bool) -> bool:
        """Fork a sequence that ends at an inner tree token. Return False if no sequence is available."""
        sequence = self._take(branches, token, is_bounded)
        if sequence is None:
            return token.sequence is not None
        base = token
        while base.row is not None:  # ancestors computed in this pass join both sequences
            base.row.sequences.append(sequence)
            base = base.above
        last = branches.parked.pop(sequence, None)
        shared = 0 if last is None else common_ancestor(last, base).position + 1
        if last is not None and last.position >= shared:
            self._pass.operations.append(Remove(sequence, shared))
        if base.position >= shared:
            self._pass.operations.append(Copy(sequence_through(base), sequence, shared, base.position + 1))
        branches.end(sequence, token)
        return True

    def _take(self, branches: SessionTree, token: BranchToken, is_bounded: bool) -> int | None:
        """Return an empty sequence or one that the session parked, evicting a leaf if necessary.

        Return None if there is none, or if the eviction left a sequence ending at `token`.
        """
        share, own = self._sequences.share, len(branches.tips)
        if is_bounded and own >= share:
            return None
        sequence = next(reversed(branches.parked)) if branches.parked else self._sequences.take_free()
        if sequence is not None:
            return sequence
        others = self._sequences.by_sequence_count()
        for other in others:
            if other.parked:
                sequence, _ = other.parked.popitem()
                self._pass.operations.append(Remove(sequence, 0))
                return sequence
        for other in others:
            if other is not branches and len(other.tips) > max(share, own + 1) and (idle := self._idle_tip(other)):
                return self._evict(other, idle, other.base)
        idle = self._idle_tip(branches)
        return self._evict(branches, idle, token) if idle else None

    def _idle_tip(self, branches: SessionTree) -> BranchToken | None:
        """Choose a leaf outside this pass to evict: preferably one without waiting children, then the cheapest to recompute."""
        idle = [tip for tip in branches.tips.values() if tip.row is None]
        return min(idle, key=lambda tip: (is_awaited(tip), len(tail_of(tip, branches.base)), tip.id), default=None)

    def _evict(self, branches: SessionTree, tip: BranchToken, stop: BranchToken) -> int | None:
        """Evict a leaf and its unshared ancestors. Return the freed sequence, or None if it now ends at `stop`."""
        tail = tail_of(tip, stop)
        for token in tail:
            token.cached = False
        branches.changed(tail[-1].position)
        sequence, tip.sequence = tip.sequence, None
        assert sequence is not None, "a sequence ends at every cached leaf"
        del branches.tips[sequence]
        if tail[-1].above is not stop or stop.is_held or stop.sequence is not None:
            self._pass.operations.append(Remove(sequence, 0))
            return sequence
        self._pass.operations.append(Remove(sequence, stop.position + 1))
        branches.end(sequence, stop)
        return None

    def _guard(self, branches: SessionTree) -> None:
        """Update the guard sequence to hold every token of the session that was cached before this pass, once each."""
        start, branches.unguarded = branches.unguarded, None
        assert start is not None, "the guard is out of date"
        assert branches.guard is not None, "sliding-window sessions have a guard"
        self._pass.operations.append(Remove(branches.guard, start))
        guarded = set()
        for sequence, tip in branches.tips.items():
            token = tip
            while token.row is not None:
                branches.changed(token.position)
                token = token.above
            first = stop = token.position + 1
            while first > start and token not in guarded:
                guarded.add(token)
                if token.parent is None:
                    first = start
                else:
                    first, token = token.position, token.parent
            if first < stop:
                self._pass.operations.append(Copy(sequence, branches.guard, first, stop))
