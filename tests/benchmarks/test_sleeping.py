"""The sleeping model: its drafter agrees at the configured rate, and its stages handle token trees like real ones."""

from collections import Counter
from collections.abc import Sequence
from itertools import pairwise

import numpy as np
import pytest

from dsd_core.speculation.drafting.contexts import Contexts
from dsd_core.speculation.frames import Frame, FrameRow
from dsd_core.speculation.ids import ROOT, TokenId, TreeTokenId
from dsd_core.speculation.stage_tree import StageTree
from dsd_engine.model.interface import Output, TreeRows, compute_alone
from dsd_engine.pytorch.model import resolve
from dsd_engine.weights import toy_model
from testbed.emulation.sleeping_drafter import SleepingDrafts, SleepingGuesser
from testbed.emulation.sleeping_model import Agreement, SleepingModel
from testbed.emulation.sleeping_span import SleepingSpan, StageTime

MODEL = SleepingModel(seed=3, vocab_size=4096)
PATHS = MODEL.paths(range(6000))
AT_ONCE = StageTime(0.0, 0.0)


@pytest.mark.faults("benchmarks")
@pytest.mark.parametrize("spread", [True, False])
@pytest.mark.parametrize("rate", [0.5, 0.7, 0.93])
def test_candidates_are_correct_at_the_configured_rate(rate: float, spread: bool) -> None:
    agreement = Agreement(rate, spread=spread)
    ranks = Counter(agreement.at(path)[0] for path in PATHS)
    misses = len(PATHS) - ranks[0]
    assert ranks[0] / len(PATHS) == pytest.approx(rate, abs=0.02)
    for rank, share in enumerate(agreement.shares, 1):
        assert ranks[rank] / misses == pytest.approx(share, abs=0.05)
    assert sum(agreement.at(path)[1] for path in PATHS) / len(PATHS) == pytest.approx(rate, abs=0.03)


@pytest.mark.faults("benchmarks")
def test_drafter_confidence_is_calibrated() -> None:
    agreement = Agreement(0.7)
    seen = [(belief, rank == 0) for rank, belief in map(agreement.at, PATHS)]
    sure, unsure = [right for belief, right in seen if belief > 0.85], [right for belief, right in seen if belief < 0.5]
    assert np.mean(sure) == pytest.approx(np.mean([belief for belief, _ in seen if belief > 0.85]), abs=0.04)
    assert np.mean(unsure) == pytest.approx(np.mean([belief for belief, _ in seen if belief < 0.5]), abs=0.06)


def test_a_drafter_can_be_configured_to_be_confidently_wrong() -> None:
    agreement = Agreement(0.0, shares=(0.0, 0.0, 0.0), claimed=0.9)
    assert {agreement.at(path) for path in PATHS[:100]} == {(None, 0.9)}


def test_candidates_are_distinct_and_hold_the_choice_at_its_rank() -> None:
    agreement = Agreement(0.5)
    for path in PATHS[:500]:
        tokens = [token for token, _ in MODEL.candidates(path, agreement, 4)]
        rank, _ = agreement.at(path)
        assert len(set(tokens)) == 4
        assert (tokens.index(MODEL.choice(path)) if MODEL.choice(path) in tokens else None) == rank


def test_drafts_depend_only_on_the_current_context() -> None:
    guesser = SleepingGuesser(SleepingDrafts(MODEL, Agreement(1.0), step_seconds=0.0))
    for trunk, tails in (([5, 6], [[7], [9]]), ([5, 6, 9], [[], [10, 11]]), ([5, 6], [[]]), ([8], [[1]])):
        found = guesser.guess(Contexts(_tokens(trunk), tuple(map(_tokens, tails))), 2)
        paths = [MODEL.paths([*trunk, *tail])[-1] for tail in tails]
        assert [candidates[0].token for candidates in found] == [MODEL.choice(path) for path in paths]
        assert all(len(candidates) == 2 for candidates in found)


def _tokens(ids: Sequence[int]) -> tuple[TokenId, ...]:
    return tuple(map(TokenId, ids))


@pytest.mark.parametrize("cuts", [(0, 8), (0, 3, 8)])
def test_sleeping_stages_choose_each_token_from_its_own_branch(cuts: tuple[int, ...]) -> None:
    """The tree arrives in two frames, and a branch is freed between them so that slots are reused."""
    source = resolve(str(toy_model.TARGET))
    model = SleepingModel(3, source.vocab_size)
    spans = [SleepingSpan(source, range(*cut), model, AT_ONCE) for cut in pairwise(cuts)]
    tree = StageTree(8)
    memories = [span.reserve(8) for span in spans]

    def choices(frame: Frame) -> list[int]:
        tree.register(frame)
        placed, output = tree.place(frame), Output(None, None)
        for span, memory in zip(spans, memories, strict=True):
            output = compute_alone(span, TreeRows.placed(memory, frame, placed, output.hidden))
        assert output.scores is not None
        return [int(row.argmax()) for row in output.scores]

    first = Frame(_nodes((1, ROOT, 50), (2, 1, 60), (3, 1, 61), (4, 3, 70)), ROOT)
    assert choices(first) == [model.choice(model.paths(path)[-1]) for path in ([50], [50, 60], [50, 61], [50, 61, 70])]
    second = Frame(_nodes((5, 2, 80), (6, 5, 90), (7, 2, 81)), TreeTokenId(2))
    assert choices(second) == [model.choice(model.paths(path)[-1]) for path in ([50, 60, 80], [50, 60, 80, 90], [50, 60, 81])]


def _nodes(*rows: tuple[int, int, int]) -> tuple[FrameRow, ...]:
    return tuple(FrameRow(TreeTokenId(node), TreeTokenId(parent), TokenId(token)) for node, parent, token in rows)
