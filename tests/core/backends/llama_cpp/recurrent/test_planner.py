"""The recurrent planner against a model of llama.cpp that allows only whole copies and whole removals."""

from collections.abc import Iterable, Sequence

import numpy as np
import pytest

from dsd_core.backends.llama_cpp.kv_cache.branches import NewTokens, Row
from dsd_core.backends.llama_cpp.kv_cache.sequences import Copy, Pass
from dsd_core.backends.llama_cpp.recurrent import saved_inputs
from dsd_core.backends.llama_cpp.recurrent.planner import StatePlanner
from dsd_core.backends.llama_cpp.recurrent.states import Checkpoint, StateTree
from dsd_core.gguf.recurrent import STATES_PER_SESSION
from tests.core.backends.llama_cpp.recurrent.random_trees import RandomClient, Step
from tests.scale import count

pytestmark = pytest.mark.scaled("gguf")


class Library:
    """A sequence is the list of its rows. A token's saved input is its id."""

    def __init__(self, sessions: int = 1) -> None:
        self.planner = StatePlanner(sessions * STATES_PER_SESSION)
        self.sequences: dict[int, list[Row]] = {}
        self.passes: list[int] = []

    def compute(self, steps: dict[StateTree, Step], *, asks: bool = True, rows: int = 512) -> dict:
        arrivals = []
        for tree, step in steps.items():
            self.planner.free(tree, step.freed)
            tree.inputs.rows |= enumerate(step.nodes, tree.number)
            asked = [row for row, node in enumerate(step.nodes) if node >= step.keep and asks]
            arrivals.append(NewTokens(tree, step.nodes, step.parents, asked, step.keep, asks))
        return self.run(self.planner.plan(arrivals, rows=rows, asked=8))

    def run(self, passes: Iterable[Pass]) -> dict:
        """Return the path that each new token was computed after, itself included."""
        paths = {}
        for planned in passes:
            for operation in planned.operations:
                assert operation.start == 0
                if isinstance(operation, Copy):
                    assert operation.stop == -1
                    assert operation.target not in self.sequences
                    self.sequences[operation.target] = list(self.sequences[operation.source])
                else:
                    self.sequences.pop(operation.sequence, None)
            used = [sequence for row in planned.rows for sequence in row.sequences]
            assert used == sorted(used)
            assert len({used.count(sequence) for sequence in set(used)}) == 1
            assert sum(row.is_asked for row in planned.rows) <= 8
            for row, sequence in zip(planned.rows, used, strict=True):
                held, ids = self.sequences.setdefault(sequence, []), row.branches.inputs
                assert row.position == len(held)
                held.append(row)
                if row.index is not None:
                    paths[row.branches, ids[row.number]] = tuple(ids[each.number] for each in held)
            for tree in {row.branches for row in planned.rows}:
                own = [held for held in self.sequences.values() if held[0].branches is tree]
                assert len(own) <= STATES_PER_SESSION
                assert len(set().union(*own)) <= tree.capacity
            self.passes.append(len(used))
        return paths


def chain(nodes: Sequence[int], parent: int, keep: int, freed: Iterable[int] = ()) -> Step:
    return Step(list(nodes), [parent, *nodes[:-1]], list(freed), keep)


def prefilled(length: int, chunk: int = 64) -> tuple[Library, StateTree]:
    library = Library()
    tree = library.planner.open(1000)
    for start in range(0, length, chunk):
        stop = min(length, start + chunk)
        library.compute({tree: chain(range(start + 1, stop + 1), start, stop)}, asks=stop == length)
    library.passes.clear()
    return library, tree


@pytest.mark.sampled("gguf")
@pytest.mark.parametrize("seed", range(count(4, 100)))
def test_every_token_follows_exactly_its_ancestors_within_the_reserved_cells(seed: int, monkeypatch) -> None:
    monkeypatch.setattr(saved_inputs, "BLOCK_TOKENS", 4)
    random, library = np.random.default_rng(seed), Library(3)
    clients = {library.planner.open(0): RandomClient(random) for _ in range(3)}
    for _ in range(50):
        steps = {tree: client.step() for tree, client in clients.items()}
        for tree, client in clients.items():
            tree.capacity = max(tree.capacity, len(client.paths) - 1)
            if random.random() < 0.03:
                tree.drop_states()
        expected = {(tree, node): clients[tree].paths[node] for tree, step in steps.items() for node in step.nodes}
        assert library.compute(steps, rows=int(random.choice([7, 64]))) == expected
        assert all(len(tree.inputs) == len(tree.tokens) - 1 for tree in clients)


@pytest.mark.parametrize("in_flight", [0, 1, 3, 12])
def test_accepted_tokens_are_computed_once(in_flight: int) -> None:
    library, tree = prefilled(100)
    for node in range(101, 200):
        library.compute({tree: chain([node], node - 1, max(100, node - in_flight))})
    assert library.passes == [1] * 99


def test_a_rejection_replays_the_accepted_part_in_the_next_pass() -> None:
    library, tree = prefilled(100)
    library.compute({tree: chain([101, 102, 103], 100, 101)})
    library.compute({tree: chain([104, 105], 102, 104, [103])})
    assert library.passes == [3, 2 + 2]


@pytest.mark.parametrize("chunk", [16, 50, 64, 512])
@pytest.mark.parametrize("length", [257, 264, 300, 320])
def test_a_prompt_leaves_a_checkpoint_near_its_end(length: int, chunk: int) -> None:
    _, tree = prefilled(length, chunk)
    assert length - 128 <= tree.checkpoints[Checkpoint.PROMPT].length <= length - 8


@pytest.mark.faults("gguf")
def test_a_new_question_keeps_the_checkpoint_before_it() -> None:
    library, tree = prefilled(300)
    for length in (300, 600):
        library.planner.keep(tree, range(1, length + 1))
        for start in range(length, length + 300, 100):
            library.compute({tree: chain(range(start + 1, start + 101), start, start + 100)}, asks=start == length + 200)
        assert length - 128 <= tree.deepest_above(tree.tokens[length + 1]).length <= length
        assert len(library.sequences) == 3


def test_a_long_replay_comes_in_chunks_and_leaves_a_checkpoint() -> None:
    library, tree = prefilled(300)
    for _ in range(3):
        tree.replay(tree.tokens[150], 50)
        library.run(library.planner.passes([tree], rows=512, asked=8))
    assert library.passes == [50, 50, 28, 22]
    assert {kind: state.length for kind, state in tree.checkpoints.items()} == {Checkpoint.FORK: 128}
