"""The recurrent planner against a model of llama.cpp's memory: its correctness, and its passes, rows and copies."""

import sys
from collections.abc import Iterable, Sequence

import numpy as np
import pytest

from dsd_engine.llama_cpp.kv_cache.branches import NewTokens
from dsd_engine.llama_cpp.recurrent import saved_inputs
from dsd_engine.llama_cpp.recurrent.checkpoints import PROMPT_TAIL, Checkpoint
from dsd_engine.llama_cpp.recurrent.states import StateTree
from tests.engine.llama_cpp.recurrent.model_library import Library
from tests.engine.llama_cpp.recurrent.random_trees import ChainClient, RandomClient, Step
from tests.scale import count

pytestmark = pytest.mark.scaled("gguf")


def chain(nodes: Sequence[int], parent: int, keep: int, freed: Iterable[int] = ()) -> Step:
    return Step(list(nodes), [parent, *nodes[:-1]], list(freed), keep)


def prefill(library: Library, tree: StateTree, first: int, length: int, chunk: int = 64) -> None:
    """Extend a cached prefix of `first` tokens to a prompt, whose length the stage is told."""
    tree.checkpoints.prompt_tokens = length
    for start in range(first, length, chunk):
        stop = min(length, start + chunk)
        library.compute({tree: chain(range(start + 1, stop + 1), start, stop)}, asks=stop == length)


def prefilled(length: int, chunk: int = 64, library: Library | None = None) -> tuple[Library, StateTree]:
    library = library or Library()
    prefill(library, tree := library.planner.open(10_000), 0, length, chunk)
    library.passes, library.used, library.host_copies = [], [], 0
    return library, tree


class Rounds:
    """A session that sends a tip with its drafts, and waits for their verdicts."""

    def __init__(self, library: Library) -> None:
        self.tree, self._frame = prefilled(100, library=library)[1], [100]

    def next(self, accepted: int, rows: int) -> dict[StateTree, Step]:
        accepted, first = min(accepted, len(self._frame) - 1), self._frame[-1] + 1
        step = chain(range(first, first + rows), self._frame[accepted], first, self._frame[accepted + 1 :])
        self._frame = step.nodes
        return {self.tree: step}


@pytest.mark.sampled("gguf")
@pytest.mark.parametrize("seed", range(count(4, 32, 100)))
def test_every_token_follows_exactly_its_ancestors_within_the_reserved_cells(seed: int, monkeypatch) -> None:
    monkeypatch.setattr(saved_inputs, "BLOCK_TOKENS", 4)
    random = np.random.default_rng(seed)
    library = Library(int(random.choice([5, 7, 12])), (4, 2, 4, 0)[seed % 4], refuses=lambda: random.random() < 0.1)
    clients = {library.planner.open(0): client(random) for client in (ChainClient, ChainClient, ChainClient, RandomClient)}
    for _ in range(80):
        steps = {tree: client.step() for tree, client in clients.items() if random.random() < 0.6}
        for tree, client in clients.items():
            tree.capacity = max(tree.capacity, len(client.paths) - 1)
            if random.random() < 0.01:
                tree.drop_states()
        texts = {(tree, row): clients[tree].text(node) for tree, step in steps.items() for row, node in enumerate(step.nodes)}
        found = library.compute(steps, rows=int(random.choice([7, 64])), tokens={tree: clients[tree].tokens for tree in steps})
        assert {place: list(text) for place, text in found.items()} == texts
        assert all(len(tree.inputs) == len(tree.tokens) - 1 for tree in clients)
        if random.random() < 0.1:
            client = clients.pop(tree := next(iter(clients)))
            library.planner.keep(tree, client.paths[client.tip])
            client.restart(client.text(client.tip)[: int(random.choice([30, 1000]))])
            if len(library.planner.pool.free) > 1:
                source, tree = tree, library.planner.copy_prefix(tree, range(1, client.tip + 1), tree.capacity)
                library.planner.close(source)
            library.planner.cut(tree, client.tip)
            clients[tree] = client


@pytest.mark.parametrize("snapshots", [0, 4])
@pytest.mark.parametrize("in_flight", [0, 1, 3, 12])
def test_accepted_tokens_are_computed_once(in_flight: int, snapshots: int) -> None:
    library, tree = prefilled(100, library=Library(snapshots=snapshots))
    for node in range(101, 200):
        library.compute({tree: chain([node], node - 1, max(100, node - in_flight))})
    assert library.passes == [1] * 99


def test_without_snapshots_a_rejection_replays_the_accepted_part_in_the_next_pass() -> None:
    library, tree = prefilled(100)
    library.compute({tree: chain([101, 102, 103], 100, 101)})
    library.compute({tree: chain([104, 105], 102, 104, [103])})
    assert library.passes == [3, 2 + 2]


def test_with_snapshots_rounds_replay_nothing_and_keep_their_sequence() -> None:
    session = Rounds(library := Library(snapshots=4))
    for accepted in (0, 2, 0, 4, 1, 3):
        library.compute(session.next(accepted, 5))
    assert (library.passes, len(set(library.used)), library.host_copies) == ([5] * 6, 1, 0)


@pytest.mark.parametrize(("rows", "most"), [(1, 65), (3, 95)])
def test_planning_a_round_takes_few_python_calls(rows: int, most: int) -> None:
    session, events = Rounds(library := Library(snapshots=4)), []
    for _ in range(2):
        library.compute(session.next(1, rows))
    [(tree, step)] = session.next(1, rows).items()
    sys.setprofile(lambda _, event, __: events.append(event))
    try:
        library.planner.free(tree, step.freed)
        [_] = library.planner.plan([NewTokens(tree, step.nodes, step.parents, range(rows), step.keep, True)], rows=64, asked=8)
    finally:
        sys.setprofile(None)
    assert events.count("call") <= most


def test_a_round_of_any_length_carries_its_rollback_in_its_pass() -> None:
    session = Rounds(library := Library(snapshots=4))
    for rows in (sizes := [5, 1, 3, 2, 1, 1, 4]):
        library.compute(session.next(0, rows))
    assert (library.passes, library.rollback_requests) == (sizes, 0)


@pytest.mark.parametrize("parent", range(101, 110))
def test_a_rejection_in_any_frame_in_flight_replays_nothing(parent: int) -> None:
    library, tree = prefilled(100, library=Library(snapshots=4))
    for first in (101, 104, 107):
        library.compute({tree: chain(range(first, first + 3), first - 1, 101)})
    library.compute({tree: chain([110, 111], parent, 110, range(parent + 1, 110))})
    assert (library.passes, library.host_copies, library.rollback_requests) == ([3, 3, 3, 2], 0, 0)


def test_a_refused_rollback_before_a_copy_replays_from_the_latest_checkpoint() -> None:
    session = Rounds(library := Library(snapshots=4, refuses=lambda: True))
    library.compute(session.next(0, 3))
    paths = library.compute(session.next(1, 8))
    assert paths[session.tree, 1] == (*range(1, 103), 104, 105)
    assert library.passes == [3, PROMPT_TAIL + 2, 8]


def test_frames_of_unequal_length_share_one_pass_in_each_group() -> None:
    library, random = Library(5, snapshots=4), np.random.default_rng(0)
    sessions = [Rounds(library) for _ in range(4)]
    for turn in range(60):
        if turn == 10:  # The groups have become neighbours.
            library.passes.clear()
        one, other = (session.next(random.integers(5), random.integers(1, 6)) for session in sessions[turn % 2 :: 2])
        library.compute(one | other)
    assert (len(library.passes), library.host_copies) == (50, 0)


@pytest.mark.parametrize("chunk", [16, 50, 64, 512])
@pytest.mark.parametrize("length", [257, 264, 300, 320])
def test_a_prompt_leaves_a_checkpoint_before_its_tail(length: int, chunk: int) -> None:
    _, tree = prefilled(length, chunk)
    assert tree.checkpoints.of_kind(Checkpoint.PROMPT).length == length - PROMPT_TAIL


@pytest.mark.parametrize("step", [20, 140, 700])
def test_a_tool_step_replays_a_few_tokens_and_a_restarted_client_about_one_step(step: int) -> None:
    library, tree = prefilled(length := 3000, chunk=512)
    for _ in range(10):
        library.planner.keep(tree, range(1, length + 1))
        assert length - tree.resumable_length(tree.tokens[(length - 4) // 64 * 64]) <= 512 + 128 + step
        library.planner.cut(tree, length - 4)  # The template has dropped the opening of the reasoning.
        library.passes, library.host_copies, tree.checkpoints.prompt_kind = [], 0, Checkpoint.STEP
        prefill(library, tree, length - 4, length := length - 4 + step, chunk=512)
        assert sum(library.passes) == step + 4
        assert library.host_copies <= 2 + (step > 512)


@pytest.mark.faults("gguf")
def test_a_new_question_keeps_the_checkpoint_before_it() -> None:
    library, tree = prefilled(300)
    for length in (300, 600):
        library.planner.keep(tree, range(1, length + 1))
        prefill(library, tree, length, length + 300, chunk=100)
        assert tree.resumable_length(tree.tokens[length + 1]) == length - PROMPT_TAIL
        assert (len(library.sequences), len(library.checkpoints)) == (1, 3)


def test_a_long_replay_comes_in_chunks_and_leaves_a_checkpoint() -> None:
    library, tree = prefilled(300, chunk=512)
    for _ in range(3):
        tree.replay(tree.tokens[150], 50)
        library.run(library.planner.passes([tree], rows=512, asked=8))
    assert library.passes == [50, 50, 28, 22]
    assert {kind: state.length for state, kind in tree.checkpoints.saved.items()} == {Checkpoint.FORK: 128}
