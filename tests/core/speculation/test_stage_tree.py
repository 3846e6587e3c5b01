"""The stage's token tree against a naive reference that stores every path in full."""

import random
from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dsd_core.errors import OutOfCapacity, ProtocolError
from dsd_core.speculation.frames import Frame, FrameAhead, FrameRow, Verdict
from dsd_core.speculation.stage_tree import StageTree
from dsd_engine.pytorch.slots import SlotAllocation, TreeSlots


def frame(keep: int, *nodes: tuple[int, int]) -> Frame:
    """A frame of (id, parent) pairs; the token is ten times the id."""
    return Frame(tuple(FrameRow(node, parent, 10 * node) for node, parent in nodes), keep)


def chain(first: int, last: int, *, parent: int) -> list[tuple[int, int]]:
    return [(node, parent if node == first else node - 1) for node in range(first, last + 1)]


class NaiveTree:
    """Paths by node, slots by node. Says what register() must raise, and what place() must answer."""

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        self.paths: dict[int, tuple[int, ...]] = {0: ()}
        self.slots: dict[int, int] = {}
        self.highest = 0

    def register(self, arriving: Frame) -> type[Exception] | None:
        for node in arriving.nodes:
            if node.id <= self.highest:
                return ProtocolError
            if node.parent not in self.paths and node.parent >= node.id:
                return ProtocolError
            self.highest = node.id
            if node.parent in self.paths:
                self.paths[node.id] = (*self.paths[node.parent], node.id)
        if arriving.keep not in self.paths:
            return ProtocolError
        kept = self.paths[arriving.keep]
        self.paths = {node: path for node, path in self.paths.items() if path[: len(kept)] == kept[: len(path)]}
        self.slots = {node: slot for node, slot in self.slots.items() if node in self.paths}
        return OutOfCapacity if len(self.paths) - 1 > self.capacity else None

    def place(self, computed: Frame) -> list[int]:
        alive = [node.id for node in computed.nodes if node.id in self.paths]
        for node in alive:
            self.slots[node] = min(set(range(self.capacity)) - set(self.slots.values()))
        return alive


class Stage(StageTree):
    """A tree, and the slots of its nodes' keys and values as torch keeps them."""

    def __init__(self, capacity: int) -> None:
        super().__init__(capacity)
        self.slots = TreeSlots(capacity)

    def taken(self, computed: Frame) -> SlotAllocation:
        placement = self.place(computed)
        self.slots.free(placement.freed)
        return self.slots.take(placement.nodes, placement.parents, placement.positions)


def check_placement(tree: Stage, model: NaiveTree, computed: Frame) -> None:
    placement = tree.place(computed)
    alive = model.place(computed)
    assert [computed.nodes[row].id for row in placement.rows] == placement.nodes.tolist() == alive
    if not alive:
        assert not placement.freed, "what was freed is told with nodes that take its place"
        return
    tree.slots.free(placement.freed)
    taken = tree.slots.take(placement.nodes, placement.parents, placement.positions)
    assert taken.slots.tolist() == [model.slots[node] for node in alive]
    assert placement.positions.tolist() == [len(model.paths[node]) - 1 for node in alive]
    used = max(model.slots.values(), default=-1) + 1
    assert taken.visible.shape == (len(alive), used)
    assert taken.visible.dtype == bool
    for node, row in zip(alive, taken.visible, strict=True):
        assert sorted(np.flatnonzero(row)) == sorted(model.slots[above] for above in model.paths[node])
        assert tree.path(node).tolist() == [10 * above for above in model.paths[node]]
    told = tree.paths(placement.nodes.tolist())
    assert [path[:].tolist() for path in told] == [tree.path(node).tolist() for node in alive]
    for node, slot in model.slots.items():
        assert taken.slot_positions[slot] == len(model.paths[node]) - 1
    assert tree.slots.used == used == taken.slot_positions.size
    assert tree.held == len(model.slots) <= tree.capacity


def a_frame(chance: random.Random, model: NaiveTree) -> Frame:
    """Mostly lawful: parents that are alive, forgotten or in the frame; a keep that moves down, up, across or not."""
    following = model.highest + 1
    nodes: list[tuple[int, int]] = []
    for _ in range(chance.choice([0, 1, 1, 2, 5])):
        parents = [*model.paths, *(node for node, _ in nodes)]
        if chance.random() < 0.2:
            parents.append(chance.randrange(following))
        deep = max(parents, key=lambda node: len(model.paths.get(node, ())))
        nodes.append((following, chance.choice([deep, nodes[-1][0] if nodes else deep, chance.choice(parents)])))
        following += chance.choice([1, 1, 1, 3])
    known = [*model.paths, *(node for node, parent in nodes if parent in model.paths)]
    return frame(chance.choice([0, max(known), chance.choice(known), chance.choice(known)]), *nodes)


@pytest.mark.faults("core")
@pytest.mark.parametrize("block", range(4))
def test_random_frames_are_placed_as_in_the_naive_reference(block: int) -> None:
    for seed in range(100 * block, 100 * block + 100):
        chance = random.Random(seed)
        tree, model = Stage(capacity := chance.choice([6, 20, 200])), NaiveTree(capacity)
        queue: list[Frame] = []
        for _ in range(60):
            arriving = a_frame(chance, model)
            raised = model.register(arriving)
            if raised is not None:
                with pytest.raises(raised):
                    tree.register(arriving)
                break
            tree.register(arriving)
            queue.append(arriving)
            while queue and chance.random() < 0.6:
                check_placement(tree, model, queue.pop(0))


ids = st.integers(-2, 12)
garbage = st.builds(
    Frame,
    st.lists(st.builds(FrameRow, ids, ids, st.integers(0, 9), st.booleans()), max_size=4).map(tuple),
    ids,
)


@pytest.mark.faults("core")
@settings(max_examples=300)
@given(st.lists(garbage, max_size=6), st.integers(0, 6))
def test_arbitrary_frames_raise_only_the_expected_errors(frames: list[Frame], capacity: int) -> None:
    tree, model = StageTree(capacity), NaiveTree(capacity)
    for arriving in frames:
        raised = model.register(arriving)
        if raised is not None:
            with pytest.raises(raised):
                tree.register(arriving)
            return
        tree.register(arriving)
        tree.place(arriving)
        model.place(arriving)
        assert tree.held == len(model.slots)


def test_a_single_branch_occupies_contiguous_slots_despite_rejections() -> None:
    tree = Stage(80)
    following, tip = 1, 0
    for rejected in (3, 0, 5, 2, 1, 4) * 4:
        drafts = chain(following, following + 5, parent=tip)
        arriving = frame(following, *drafts)
        tree.register(arriving)
        taken = tree.taken(arriving)
        assert taken.slots.tolist() == taken.slot_positions[taken.slots].tolist()
        tip = following + (5 - rejected) // 3
        following += 6
    assert tree.slots.used == tree.held


def test_siblings_do_not_see_each_other() -> None:
    tree = Stage(8)
    arriving = frame(1, (1, 0), (2, 1), (3, 1), (4, 2), (5, 3))
    tree.register(arriving)
    taken = tree.taken(arriving)
    assert taken.slot_positions.tolist() == [0, 1, 1, 2, 2]
    assert taken.visible.astype(int).tolist() == [
        [1, 0, 0, 0, 0],
        [1, 1, 0, 0, 0],
        [1, 0, 1, 0, 0],
        [1, 1, 0, 1, 0],
        [1, 0, 1, 0, 1],
    ]


def test_queued_descendants_of_a_freed_token_are_skipped() -> None:
    tree = Stage(8)
    first, rejected, corrected = frame(1, (1, 0), (2, 1)), frame(1, (3, 2), (4, 3)), frame(5, (5, 1))
    tree.register(first)
    tree.taken(first)
    tree.register(rejected)
    tree.register(corrected)
    assert tree.place(rejected).rows.size == 0
    assert tree.taken(corrected).slots.tolist() == [1]


def test_descendants_of_a_dropped_token_are_dropped() -> None:
    tree = StageTree(8)
    tree.register(frame(3, (1, 0), (2, 1), (3, 1)))
    stale = frame(3, (4, 2), (5, 4))
    tree.register(stale)
    assert tree.place(stale).rows.size == 0


def test_a_branch_beside_an_unmoved_keep_is_freed() -> None:
    """`keep` also applies to rows that arrive after it was first applied."""
    tree = StageTree(8)
    tree.register(frame(2, (1, 0), (2, 1)))
    beside = frame(2, (3, 1))
    tree.register(beside)
    assert tree.place(beside).rows.size == 0


def test_keep_can_move_back_to_an_ancestor_and_onto_another_branch() -> None:
    tree = StageTree(8)
    old = frame(3, *chain(1, 3, parent=0))
    tree.register(old)
    tree.place(old)
    tree.register(frame(1))
    assert tree.held == 3, "what was kept is a descendant now"
    branch = frame(1, *chain(4, 5, parent=1))
    tree.register(branch)
    tree.place(branch)
    assert tree.held == 5
    tree.register(frame(4))
    assert tree.held == 3
    assert tree.path(5).tolist() == [10, 40, 50]
    with pytest.raises(ProtocolError, match="freed"):
        tree.register(frame(3))


@pytest.mark.parametrize(
    ("arriving", "message"),
    [
        (frame(0, (2, 0)), "tree token 2 comes after tree token 2; the ids of a session only grow"),
        (frame(0, (1, 0)), "tree token 1 comes after tree token 2"),
        (frame(0, (3, 0), (3, 0)), "tree token 3 comes after tree token 3"),
        (frame(0, (3, 3)), "tree token 3 names a parent, 3, that has not been sent"),
        (frame(0, (3, 4), (4, 0)), "tree token 3 names a parent, 4, that has not been sent"),
        (frame(3), "keep names tree token 3, which has not been sent"),
        (frame(1), "keep names tree token 1, which an earlier keep had freed"),
        (frame(3, (3, 1)), "keep names tree token 3, which an earlier keep had freed"),
    ],
)
def test_an_invalid_frame_is_a_protocol_error_that_names_the_token(arriving: Frame, message: str) -> None:
    tree = StageTree(8)
    tree.register(frame(2, (1, 0), (2, 0)))
    with pytest.raises(ProtocolError, match=message):
        tree.register(arriving)


def test_rows_beyond_the_reservation_are_refused() -> None:
    tree = Stage(3)
    full = frame(0, *chain(1, 3, parent=0))
    tree.register(full)
    assert tree.taken(full).slots.tolist() == [0, 1, 2]
    with pytest.raises(OutOfCapacity, match="reserved 3 positions"):
        tree.register(frame(0, (4, 3)))


def test_slots_freed_by_keep_are_available_to_the_same_frame() -> None:
    tree = Stage(3)
    full = frame(1, *chain(1, 3, parent=0))
    tree.register(full)
    tree.taken(full)
    corrected = frame(4, (4, 1), (5, 4))
    tree.register(corrected)
    assert tree.taken(corrected).slots.tolist() == [1, 2]


def test_an_empty_frame_is_valid() -> None:
    tree = StageTree(3)
    tree.register(frame(0))
    assert tree.place(frame(0)).rows.size == tree.held == 0


def test_a_freed_keep_is_forwarded_as_its_last_committed_ancestor() -> None:
    """Otherwise the next stage would hold tokens that this stage has freed."""
    tree = StageTree(8)
    first, rewound, later = frame(2, (1, 0), (2, 1)), frame(4, (3, 0), (4, 3)), frame(5, (5, 3))
    tree.register(first)
    assert tree.place(first).keep == 2
    tree.register(rewound)
    tree.register(later)
    placement = tree.place(rewound)
    assert placement.rows.tolist() == [0]
    assert placement.keep == 3
    assert tree.place(later).keep == 5


def test_a_tree_can_start_from_a_cached_prefix() -> None:
    tree = StageTree(10, read=(5, 6, 7))
    assert tree.held == 3
    frame = Frame((FrameRow(4, 2, 8, True),), keep=4)
    tree.register(frame)
    placed = tree.place(frame)
    assert placed.parents.tolist() == [2]
    assert placed.positions.tolist() == [2]
    assert placed.freed == (3,), "the text went on otherwise"
    assert tree.path(4).tolist() == [5, 6, 8]


def test_the_cacheable_prefix_ends_at_the_last_computed_ancestor_of_the_given_token() -> None:
    tree = StageTree(10)
    read = Frame((FrameRow(1, 0, 5), FrameRow(2, 1, 6)), keep=2)
    drafts = Frame((FrameRow(3, 2, 7), FrameRow(4, 2, 8)), keep=2)
    late = Frame((FrameRow(5, 4, 9),), keep=2)
    for frame in (read, drafts):
        tree.register(frame)
        tree.place(frame)
    tree.register(late)
    assert list(tree.line()[0]) == [1, 2]
    nodes, tokens = tree.line(4)
    assert (list(nodes), tokens.tolist()) == ([1, 2, 4], [5, 6, 8])
    assert list(tree.line(5)[0]) == [1, 2, 4], "it was never computed"
    assert list(tree.line(77)[0]) == [1, 2], "nobody sent it"


def test_a_predicted_row_is_placed_before_its_frame_arrives() -> None:
    tree, foreseen = StageTree(4), FrameRow(3, 2, 30)
    tree.register(frame(0, *chain(1, 2, parent=0)))
    tree.place(frame(0, *chain(1, 2, parent=0)))
    assert tree.register_predicted(foreseen)
    assert tree.place(Frame((foreseen,), 3)).nodes.tolist() == [3]
    tree.register(frame(3, (3, 2)))
    tree.register(frame(3, (4, 3)))
    placement = tree.place(frame(3, (4, 3)))
    assert (placement.nodes.tolist(), placement.freed, tree.held) == ([4], (), 4)


def test_a_mispredicted_row_is_freed_when_the_real_one_arrives() -> None:
    tree = StageTree(4)
    tree.register(frame(0, *chain(1, 2, parent=0)))
    tree.place(frame(0, *chain(1, 2, parent=0)))
    assert tree.register_predicted(FrameRow(3, 2, 77))
    tree.place(Frame((FrameRow(3, 2, 77),), 3))
    tree.register(frame(2, (3, 2)))  # another token under the same id
    placement = tree.place(frame(2, (3, 2)))
    assert (placement.nodes.tolist(), placement.freed, tree.held) == ([3], (3,), 3)


def test_a_predicted_row_needs_a_known_parent_a_new_id_and_capacity() -> None:
    tree = StageTree(2)
    tree.register(frame(1, (1, 0)))
    assert not tree.register_predicted(FrameRow(3, 2, 30))
    assert not tree.register_predicted(FrameRow(1, 0, 10))
    tree.register(frame(1, (2, 1)))
    assert not tree.register_predicted(FrameRow(3, 2, 30))


def tree_with_frame_ahead() -> StageTree:
    """Return a tree that has placed the placeholders 4 and 5, and with them has freed the rejected draft 3."""
    tree, first, ahead = StageTree(8), frame(1, (1, 0), (2, 1), (3, 1)), FrameAhead(parent=2, first=4, rows=2).frame()
    tree.register(first)
    tree.place(first)
    tree.register(Frame((), 2))
    assert tree.register_predicted(*ahead.nodes)
    assert tree.place(ahead).freed == (3,)
    return tree


def test_a_frame_that_was_sent_ahead_gets_its_tokens_when_it_arrives() -> None:
    tree, arriving = tree_with_frame_ahead(), frame(4, (4, 2), (5, 4))
    tree.fill_predicted(arriving)
    tree.register(arriving)
    assert (tree.line(5)[1].tolist(), tree.held) == ([10, 20, 40, 50], 4)


@pytest.mark.parametrize(("was_computed", "freed"), [(True, (4, 5)), (False, (3,))])
def test_after_a_void_frame_the_backend_frees_exactly_what_it_still_holds(was_computed: bool, freed: tuple[int, ...]) -> None:
    tree, arriving = tree_with_frame_ahead(), frame(4, (4, 2), (5, 4))
    tree.drop_predicted(was_computed=was_computed)
    tree.register(arriving)
    assert (tree.place(arriving).freed, tree.held) == (freed, 4)


def tree_after_verdict(choice: int) -> StageTree:
    """A last stage that has computed the tip 1, and has chosen `choice` after it."""
    tree = StageTree(16)
    tree.register(tip := frame(1, (1, 0)))
    tree.place(tip)
    tree.note_verdicts([Verdict(1, choice, margin=1.0)])
    return tree


@pytest.mark.parametrize(
    ("choice", "may_skip", "placed"), [(20, True, [2, 3]), (40, True, [4]), (7, True, []), (7, False, [2, 3, 4])]
)
def test_the_last_stage_skips_the_drafts_that_its_own_verdict_refutes(choice: int, may_skip: bool, placed: list[int]) -> None:
    tree = tree_after_verdict(choice)
    tree.register(drafts := replace(frame(1, (2, 1), (3, 2), (4, 1)), skips_refuted=may_skip))
    assert tree.place(drafts).nodes.tolist() == placed


def test_a_committed_token_is_computed_even_if_the_stage_has_chosen_another() -> None:
    tree = tree_after_verdict(7)
    tree.register(committed := replace(frame(2, (2, 1), (3, 2)), skips_refuted=True))
    assert tree.place(committed).nodes.tolist() == [2, 3]
