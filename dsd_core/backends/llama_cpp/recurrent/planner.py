"""Plans the forward passes of a span with recurrent layers. The caller must run each pass before requesting the next."""

from collections.abc import Iterable, Iterator, Sequence
from heapq import heappush

from dsd_core.backends.llama_cpp.kv_cache.branches import BranchToken, NewTokens, Row, SessionTree
from dsd_core.backends.llama_cpp.kv_cache.sequences import Operation, Pass, Planner
from dsd_core.backends.llama_cpp.recurrent.states import SequencePool, State, StateTree


class StatePlanner(Planner):
    """The planner for sequences that cannot be truncated. It needs STATES_PER_SESSION sequences for each open session."""

    def __init__(self, count: int, *, batches_sessions: bool = True) -> None:
        self.count = 0
        self._pool = SequencePool()
        self._batches_sessions = batches_sessions
        self.grow(count)

    def open(self, capacity: int) -> StateTree:
        return StateTree(capacity, self._pool)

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

        def copied(state: State) -> State:
            return State(tree.tokens[state.length], self._pool.take(state.sequence if is_resident else None))

        deepest = original.deepest_above(original.tokens[line[-1]]) if line else None
        if deepest is not None and deepest.length:
            self._pool.release(tree.anchor.sequence)
            tree.anchor = copied(deepest)
            for kind, state in original.checkpoints.items():
                if state.length <= deepest.length:
                    tree.checkpoints[kind] = copied(state)
        return tree

    def keep(self, branches: SessionTree, line: Sequence[int]) -> None:
        super().keep(branches, line)
        state_tree(branches).commit(branches.tokens[len(line)])
        state_tree(branches).is_new_request = True

    def free(self, branches: SessionTree, nodes: Iterable[int]) -> None:
        for node in branches.to_free(nodes):
            branches.remove(node)

    def close(self, branches: SessionTree) -> None:
        for state in state_tree(branches).states:
            self._pool.release(state.sequence)

    def grow(self, count: int) -> None:
        for sequence in range(self.count, count):
            heappush(self._pool.free, sequence)
        self.count = count

    def unused(self, count: int) -> list[int]:
        """Return `count` sequences that no session has. They are empty after the pass of `settle`."""
        return self._pool.free[:count]

    def take_due(self) -> list[Operation]:
        due, self._pool.due = self._pool.due, []
        return due

    def settle(self) -> Pass:
        return Pass(self.take_due(), [])

    def plan(self, arrivals: Sequence[NewTokens], *, rows: int, asked: int) -> Iterator[Pass]:
        for arrival in arrivals:
            arrival.branches.add(arrival)
        return self.passes([state_tree(arrival.branches) for arrival in arrivals], rows=rows, asked=asked)

    def passes(self, trees: Sequence[StateTree], *, rows: int, asked: int) -> Iterator[Pass]:
        """Yield passes until the sessions have nothing left to compute.

        All sequences of a pass get the same number of rows. llama.cpp splits any other batch into several, and reorders it.
        """
        while runs := [(tree, *run) for tree in trees if (run := tree.next_run(rows))]:
            runs = runs[: min(rows, asked) if self._batches_sessions else 1]
            width = min(_rows_within(nodes[: rows // len(runs)], asked // len(runs)) for _, _, nodes in runs)
            planned = self.settle()
            for tree, state, nodes in sorted(runs, key=lambda run: run[1].sequence):
                for node in nodes[:width]:
                    index, is_asked = (None, False) if node.computed else (node.index, node.is_asked)
                    planned.rows.append(Row(tree, node.number, index, node.position, is_asked, [state.sequence]))
                    node.computed = node.cached = True
                    state.node = node
            yield planned


def state_tree(branches: SessionTree) -> StateTree:
    assert isinstance(branches, StateTree), "the session belongs to a recurrent span"
    return branches


def _rows_within(nodes: Sequence[BranchToken], asked: int) -> int:
    """Return how many of the leading tokens can be computed with at most `asked` rows of logits."""
    places = [place for place, node in enumerate(nodes) if node.is_asked and not node.computed]
    return places[asked] if len(places) > asked else len(nodes)
