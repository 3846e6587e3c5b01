"""The last stage's input to its draft head, and its ranking of the head's logits."""

import random
from unittest.mock import Mock

import numpy as np
import pytest

from dsd_core.speculation.frames import MAX_HEAD_DEPTH, Frame, FrameRow, HeadDrafts
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.sampling.target import ChoiceRule, verdict
from dsd_core.speculation.stage_tree import StageTree
from dsd_core.wire.heads import head_drafts_from_wire, head_drafts_to_wire
from dsd_core.wire.v1 import stage_pb2
from dsd_engine.llama_cpp.ipc.draft_head import HeadInput, HeadLogits, TapLayout
from dsd_engine.llama_cpp.worker.heads.context import HeadOutput
from dsd_engine.llama_cpp.worker.heads.drafter import MAX_TAPPED_ROWS, Chain, HeadDrafter, TappedRow, draft_together
from dsd_engine.llama_cpp.worker.heads.session import HeadSession
from dsd_engine.weights.gguf.head_block import Block
from tests.scale import count

pytestmark = pytest.mark.scaled("core")

VOCABULARY = 40
GREEDY = ChoiceRule(SamplingParams(temperature=0.0, seed=0))
CONFIDENT = np.arange(VOCABULARY, dtype=np.float32) * 5


class RecordingHead:
    def __init__(self, logits):
        self.inputs, self._logits = [], logits

    def truncate(self, position):
        self.inputs = [row for row in self.inputs if row.position < position]

    def extend(self, inputs):
        self.truncate(inputs[0].position)
        self.inputs += inputs

    @staticmethod
    def step_together(steps, kept):
        return [None if head._logits is None else HeadLogits(head._logits) for head, _ in steps]


class LastStage:
    """Computes frames with a target that chooses 0 or 1. The tap of a tree token is its id."""

    def __init__(self, logits=CONFIDENT, rule=GREEDY):
        self.head, self.tree = RecordingHead(logits), StageTree(10_000)
        self.drafter = HeadDrafter(self.head, rule)

    def choice(self, node):
        return int(self.tree.path(node).sum()) % 2

    def compute(self, rows, keep, depth=3, is_announced=False):
        frame = Frame(tuple(FrameRow(*row) for row in rows), keep, depth)
        self.tree.register(frame)
        placement = self.tree.place(frame)
        if not depth:
            return self.drafter.skip_from(placement.positions.min())
        tapped = []
        for row, position in zip(frame.nodes, placement.positions.tolist(), strict=True):
            choice = self.choice(row.id) if row.wants_verdict else None
            tapped.append(TappedRow(row.id, row.parent, row.token, position, row.id.to_bytes(2, "little"), choice))
        after = self.drafter.advance(tapped, placement.freed, keep)
        if after not in tapped or after.choice is None:
            return HeadDrafts(0, (), 0.0)
        chain = Chain(self.drafter, after, depth, *self.tree.paths([after.id]), is_announced=is_announced)
        draft_together([chain], None)
        return HeadDrafts(after.id, chain.steps, 0.0)

    @property
    def fed(self):
        return [(int.from_bytes(row.taps, "little"), row.next_token) for row in self.head.inputs]


@pytest.mark.parametrize("seed", range(count(10, 300)))
def test_the_head_is_fed_exactly_the_path_that_it_drafts_from(seed):
    """The trees are random, and the client commits any branch, early or late."""
    chance, stage = random.Random(seed), LastStage()
    stage.compute([(1, 0, 1, False), (2, 1, 1, False)], keep=2)
    paths, keep, fresh, drafted = {2: (1, 2)}, 2, 3, 0
    for _ in range(40):
        rows, keep = [], chance.choice([keep, *paths])
        paths = {node: path for node, path in paths.items() if keep in path}
        for node in range(fresh, fresh + chance.randint(1, 4)):
            parent = chance.choice(list(paths))
            paths[node], fresh = (*paths[parent], node), node + 1
            rows.append((node, parent, chance.randint(0, 1), True))
        if chance.random() < 0.4:
            keep = node
            rows = [row for row in rows if row[0] in paths[keep]]
            paths = {keep: paths[keep]}
        drafts = stage.compute(rows, keep)
        if drafts.steps:
            following = [*stage.tree.path(drafts.node).tolist()[1:], stage.choice(drafts.node)]
            assert stage.fed == list(zip(paths[drafts.node], following, strict=True))
            assert len(drafts.steps) == 3
            drafted += 1
        assert drafts.steps or keep != node
    assert drafted > 5


def test_a_paused_head_skips_positions_and_forgets_replaced_ones():
    stage = LastStage()
    stage.compute([(1, 0, 1, False), (2, 1, 1, False), (3, 2, 1, True)], keep=3)
    stage.compute([(4, 2, 0, True)], keep=4, depth=0)
    assert stage.compute([(5, 4, 0, True)], keep=5).node == 5
    assert [node for node, _ in stage.fed] == [1, 2, 5]


def test_the_taps_of_a_client_that_never_commits_are_bounded():
    stage = LastStage()
    stage.compute([(1, 0, 1, True)], keep=1)
    for first in range(2, 3 * MAX_TAPPED_ROWS, 256):
        stage.compute([(node, 1, 5, False) for node in range(first, first + 256)], keep=1)
        assert len(stage.drafter._rows) <= MAX_TAPPED_ROWS + 256


@pytest.mark.parametrize("seed", range(count(20, 500)))
def test_a_perfect_head_drafts_the_targets_samples_and_the_codec_accepts_them(seed):
    numbers = np.random.default_rng(seed)
    logits = (numbers.standard_normal(VOCABULARY) * numbers.choice([0.01, 3, 10_000])).astype(np.float32)
    logits[numbers.permutation(VOCABULARY)[: numbers.choice([0, 20, VOCABULARY - 1])]] = -np.inf
    temperature, top_k = float(numbers.choice([0, 0.01, 1, 2])), int(numbers.choice([0, 1, 5]))
    rule = ChoiceRule(SamplingParams(temperature=temperature, top_k=top_k, repetition_penalty=1.3, seed=seed))
    stage = LastStage(logits, rule)
    drafts = stage.compute([(1, 0, 7, False), (2, 1, 8, True)], keep=2, depth=MAX_HEAD_DEPTH)
    history = [7, 8, stage.choice(2)]
    for step in drafts.steps:
        history.append(verdict(0, logits, rule, position=len(history), history=np.array(history)).choice)
        assert step[0][0] == history[-1]
    message = stage_pb2.StreamVerdictsResponse(nodes=[2], drafts=head_drafts_to_wire(drafts))
    assert len(head_drafts_from_wire(message, VOCABULARY).steps) == len(drafts.steps) > 0


def test_all_steps_of_a_block_take_one_pass():
    context = Mock(max_rows=64, decode=Mock(return_value=[HeadOutput([HeadLogits(CONFIDENT)] * 3)]))
    head = HeadSession(context, 0, TapLayout([0], 1, 1), Block(rows=4, mask_token=0, first_draft=1))
    head.extend([HeadInput(0, bytes(2), 7)])
    found = [head.step_together([(head, draft)], None)[0] for draft in (None, 5, 5, 5)]
    assert [logits is not None for logits in found] == [True, True, True, False]
    assert context.decode.call_count == 1


def test_an_unsure_head_drafts_every_step_of_an_announced_frame():
    def steps(**options):
        return LastStage(np.zeros(VOCABULARY, np.float32)).compute([(1, 0, 1, True)], keep=1, **options).steps

    assert len(steps()) < len(steps(is_announced=True)) == 3


def test_an_unsure_or_failed_head_stops_early():
    for logits, steps in ((CONFIDENT, 8), (np.zeros(VOCABULARY, np.float32), 1), (None, 0)):
        assert len(LastStage(logits).compute([(1, 0, 7, True)], keep=1, depth=8).steps) == steps
