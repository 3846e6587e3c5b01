"""Plans the forward passes of a span with recurrent layers. The caller must run each pass before requesting the next.

All sequences of a pass need the same number of rows: llama.cpp splits any other batch into several, and reorders it. Where
states have snapshots, shorter frames are padded to the longest, and the padding is rolled back like a rejected draft.

Prompt chunks of unequal length need a pass each, and a checkpoint splits one. So concurrent requests wait longer for their
first token than on a model without recurrent layers.

llama.cpp keeps one graph, which holds the sequences' ids, the addresses of their states, and the numbers of rows and logits. So
the rounds of one session or group reuse it while their frames keep their sizes. Groups that take turns, and frames in flight,
reuse none: llama.cpp builds each of their graphs anew, although CUDA replays it (`worker/graph_keys.py`).
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from copy import copy
from operator import attrgetter

from dsd_engine.llama_cpp.kv_cache.branches import BranchToken, NewTokens, Row, SessionTree
from dsd_engine.llama_cpp.kv_cache.sequences import Operation, Pass, Planner
from dsd_engine.llama_cpp.recurrent.pool import ApplyDue, SequencePool
from dsd_engine.llama_cpp.recurrent.states import Run, StateTree


class StatePlanner(Planner):
    """Needs a sequence for each open session, and one more. The sessions' draft states share those beyond their anchors."""

    def __init__(
        self, count: int, snapshots: int = 0, apply_due: ApplyDue = lambda: False, *, batches_sessions: bool = True
    ) -> None:
        self.pool = SequencePool(apply_due)
        self._trees: list[StateTree] = []
        self._batches_sessions = batches_sessions
        self.reset(count, snapshots)

    def reset(self, count: int, snapshots: int) -> None:
        """Give each anchor a sequence of a new context, which the caller must fill. No session may have draft states."""
        self.count = count
        self.pool.reset(count, snapshots)
        for tree in self._trees:
            tree.anchor.sequence = self.pool.take()

    def grow(self, count: int) -> None:
        assert count == self.count, "`reset` has followed the context"

    def open(self, capacity: int) -> StateTree:
        self.unused()
        self._trees.append(tree := StateTree(capacity, self.pool, self.pool.take()))
        return tree

    def open_prefix(self, capacity: int, length: int) -> StateTree:
        tree = self.open(capacity)
        tree.begin(length, length)
        return tree

    def copy_prefix(self, source: SessionTree, line: Sequence[int], capacity: int, *, is_resident: bool = True) -> StateTree:
        """Copy the inputs and states along `line`. For a swapped-out source, the caller must fill the new sequences."""
        original, tree = state_tree(source), self.open_prefix(capacity, len(line))
        numbers = original.tokens.numbers(line)
        tree.tokens.reset(numbers)
        tree.inputs.copy_from(original.inputs)
        tree.number, tree.image_inputs = original.number, original.image_inputs.only(numbers)
        if not line:
            return tree
        while (deepest := original.deepest_above(original.tokens[line[-1]])) and not original.trim(deepest):
            pass
        if deepest is None or not deepest.length:
            return tree

        tree.anchor.node = tree.tokens[deepest.length]
        for state, kind in original.checkpoints.saved.items():
            if state.length <= deepest.length:
                node = tree.tokens[state.length]
                tree.checkpoints.saved[self.pool.new_checkpoint(node, state if is_resident else None)] = kind
        if is_resident:
            self.pool.release(tree.anchor)
            if deepest.is_checkpoint:
                tree.anchor.sequence = self.pool.restored(deepest, original.anchor).sequence
            else:
                deepest.reach = 0  # llama.cpp refuses to roll back a state that two sequences share.
                tree.anchor.sequence = self.pool.take(self.pool.copyable(deepest))
        return tree

    def keep(self, branches: SessionTree, line: Sequence[int]) -> None:
        super().keep(branches, line)
        state_tree(branches).commit(branches.tokens[len(line)])
        state_tree(branches).checkpoints.begin_request()

    def free(self, branches: SessionTree, nodes: Iterable[int]) -> None:
        for node in branches.to_free(nodes):
            branches.remove(node)

    def close(self, branches: SessionTree) -> None:
        self._trees.remove(tree := state_tree(branches))
        for state in tree.states:
            self.pool.release(state)

    def unused(self) -> int:
        """Return a sequence that no session has, at the cost of a draft state if need be. It is empty after `settle`."""
        self._borrow(None)
        return self.pool.free[0]

    def take_due(self) -> list[Operation]:
        due, self.pool.due = self.pool.due, []
        return due

    def settle(self) -> Pass:
        return Pass(self.take_due(), [])

    def plan(self, arrivals: Sequence[NewTokens], *, rows: int, asked: int) -> Iterator[Pass]:
        trees = [state_tree(arrival.branches) for arrival in arrivals]
        for tree, arrival in zip(trees, arrivals, strict=True):
            tree.add(arrival, shares_passes=len(arrivals) > 1)
        return self.passes(trees, rows=rows, asked=asked, is_late=any(arrival.is_late for arrival in arrivals))

    def passes(self, trees: Sequence[StateTree], *, rows: int, asked: int, is_late: bool = False) -> Iterator[Pass]:
        """Yield passes until the sessions have nothing left to compute. Those of a lone frame that `is_late` can be undone."""
        while runs := [run for tree in trees if (run := tree.next_run(rows, self._borrow))]:
            if len(runs) > 1:
                runs = self._sharing(runs, min(rows, asked))
            if len(runs[0].nodes) > asked:
                del runs[0].nodes[_rows_within(runs[0].nodes, asked) :]
            undo = self._undo_of(runs[0]) if is_late else None
            self.pool.on_pass([run.state for run in runs])
            width = max([len(run.nodes) for run in runs])
            yield Pass(self.take_due(), [row for run in runs for row in self._extend(run, width)], undo)

    def _undo_of(self, run: Run) -> Callable[[], list[Operation]]:
        """Return a `Pass.undo` for the next pass, which has only `run`. The state keeps the rollback that it was to use."""
        state, before, restore_pool = run.state, copy(run.state), self.pool.before_pass()

        def undo() -> list[Operation]:
            due = restore_pool()
            state.node, state.reach = before.node, before.reach
            state.excess, state.is_rolled_back = before.excess, before.is_rolled_back
            if state is not run.tree.anchor:
                run.tree.drop_drafts([state])
            return due

        return undo

    def on_failed_pass(self, planned: Pass) -> set[SessionTree]:
        """Give up the states that the pass may have spoilt. All can be replayed, so no session is damaged.

        llama.cpp assigns the cells before it allocates the graph that moves their data. So a pass of several sequences may have
        left any other state in a cell with wrong contents.
        """
        used = {sequence for row in planned.rows for sequence in row.sequences}
        for tree in self._trees:
            for state in (*tree.drafts, tree.anchor):
                if len(used) > 1 or state.sequence in used:
                    tree.give_up(state)
        return set()

    def _sharing(self, runs: list[Run], most: int) -> list[Run]:
        """Return the runs of the next pass in the order of its rows. If they are several, they have up to `most` rows."""
        if not self._batches_sessions:
            return runs[:1]
        runs = sorted(self._together(runs, most), key=attrgetter("state.sequence"))
        return runs if self._spare_snapshots(runs) else runs[:1]

    def _together(self, runs: Sequence[Run], most: int) -> list[Run]:
        """Return runs that can share a pass of up to `most` rows, or else one run.

        Sessions that need further passes go first, so that those with a single one can share their last.
        """
        first = min(runs, key=lambda run: (run.tree.waiting[-1:] == run.nodes[-1:], len(run.nodes)))
        ordered = [first, *[run for run in runs if run is not first]]
        longest = self.pool.snapshots + 1

        def filling(width: int) -> list[Run]:
            fitting = [
                run for run in ordered if len(run.nodes) == width or (len(run.nodes) < width <= longest and run.can_be_padded)
            ]
            return fitting[: max(1, most // width)]

        widths = sorted({len(run.nodes) for run in runs})
        return max([chosen for width in widths if (chosen := filling(width))[0] is first], key=len)

    def _spare_snapshots(self, runs: Sequence[Run]) -> bool:
        """Roll back the anchors that a pass would displace. Return False if it would displace frames in flight instead."""
        if not (displaced := self.pool.displaced_by([run.state for run in runs])):
            return True
        harmed = [
            tree
            for tree in self._trees
            if any(state.sequence in displaced and (state.reach or state.excess) for state in (tree.anchor, *tree.drafts))
        ]
        if any(tree.drafts for tree in harmed):
            return False
        for tree in harmed:
            tree.settle_anchor()
        return not harmed or self._spare_snapshots(runs)  # A refused rollback has freed a cell, and taken another.

    def _extend(self, run: Run, width: int) -> list[Row]:
        """Advance a run's state, and return its rows, padded to `width` with the last one's input."""
        state, last, sequences = run.state, run.nodes[-1], [run.state.sequence]
        rows, new = [], 0
        for node in run.nodes:
            index, is_asked = (None, False) if node.computed else (node.index, node.is_asked)
            rows.append(Row(run.tree, node.number, index, node.position, is_asked, sequences))
            new += not node.computed
            node.computed = node.cached = True
        # A frame whose pass fails is removed whole, and must then not be taken for one that can be rolled back.
        state.reach = max(0, new - 1) if width <= self.pool.snapshots + 1 else 0
        state.node, state.excess, state.is_rolled_back = last, width - len(run.nodes), False
        while len(rows) < width:
            rows.append(Row(run.tree, last.number, None, rows[-1].position + 1, False, sequences))
        return rows

    def _borrow(self, borrower: StateTree | None) -> bool:
        """Make sure of a free sequence, unless the `borrower` has its share of draft states. Return whether there is one."""
        if not self.pool.free:
            richest = max(
                (tree for tree in self._trees if tree is not borrower), key=lambda tree: len(tree.spare_drafts), default=None
            )
            own = len(borrower.drafts) if borrower else 0
            if richest is not None and len(richest.spare_drafts) > own + (own > 0):
                richest.drop_drafts(richest.spare_drafts[:1])
        return bool(self.pool.free)


def state_tree(branches: SessionTree) -> StateTree:
    assert isinstance(branches, StateTree), "the session belongs to a recurrent span"
    return branches


def _rows_within(nodes: Sequence[BranchToken], asked: int) -> int:
    """Return how many of the leading tokens can be computed with at most `asked` rows of logits."""
    places = [place for place, node in enumerate(nodes) if node.is_asked and not node.computed]
    return places[asked] if len(places) > asked else len(nodes)
