"""How many passes of the miniature 27B replay a CUDA graph, and the kernels of its head's catch-up pass.

`pytest -s` prints the counts.
"""

import os
from contextlib import ExitStack, closing, contextmanager
from itertools import cycle, islice
from random import Random
from unittest.mock import patch

import numpy as np
import pytest

from dsd_engine.llama_cpp import span as span_module
from dsd_engine.llama_cpp.head_source import find_head
from dsd_engine.llama_cpp.source import find
from dsd_engine.model.interface import TreeRows, compute_alone
from dsd_engine.weights.gguf import span_files
from testbed.emulation.cuda.cards import Cards
from tests.engine.llama_cpp.heads import tiny_heads
from tests.engine.llama_cpp.heads.tiny_heads import TEXT, feed, headed_model, inputs_of
from tests.faults.gguf.test_catch_up import WHOLE_CATCH_UP

HALVES = range(4), range(4, 8)
PASSES, MIN_REPLAYED = 40, 0.8
PROMPT_ROWS = 12
WORKLOADS = {
    "two sessions in turn": [(session, 4) for session in islice(cycle((0, 1)), PASSES)],
    "one session with 2 to 4 rows": [(0, rows) for rows in Random(0).choices((2, 3, 4), k=PASSES)],
}
"""The session and the rows of each pass."""


@pytest.fixture
def dry_card(backend, tmp_path, monkeypatch):
    monkeypatch.setattr(span_files, "root", lambda: tmp_path / "spans")
    with Cards(tmp_path / "card", backend, is_dry=True).entered() as card:
        yield card


class Session:
    """A session on a chain of spans, after its prompt. Of each frame, the tip and one draft are committed."""

    def __init__(self, chain, number, prompt_rows=PROMPT_ROWS):
        self._chain, self._number = [(span, span.reserve(prompt_rows + 120)) for span in chain], number
        self._committed, self._rejected, self._depth, self._next_id = 0, [], 0, 1
        list(self.passes(prompt_rows, committed=prompt_rows))

    def passes(self, rows, committed=2):
        """Yield the output of each span's pass over the next frame."""
        ids, positions, hidden = self._next_id + np.arange(rows), self._depth + np.arange(rows), None
        parents, tokens = np.array([self._committed, *ids[:-1]]), 300 + 7 * ids + self._number
        keep = int(ids[0] if self._committed else ids[-1])
        for span, kv_cache in self._chain:
            frame = TreeRows(kv_cache, ids, parents, positions, self._rejected, tokens, hidden, range(rows)[-4:], keep=keep)
            output = compute_alone(span, frame)
            hidden = output.hidden
            yield output
        self._committed, self._rejected = int(ids[committed - 1]), ids[committed:].tolist()
        self._depth, self._next_id = self._depth + committed, self._next_id + rows


@contextmanager
def two_sessions(model, *, with_keys):
    """Yield two sessions on the model's halves."""
    with ExitStack() as stack:
        if not with_keys:
            stack.enter_context(patch.object(span_module, "can_use_graph_keys", return_value=False))
        chain = [stack.enter_context(closing(model.runtime("cuda").load(layers))) for layers in HALVES]
        for span in chain:
            span.preallocate(1 << 28)
        yield [Session(chain, number) for number in range(2)]


@pytest.mark.parametrize("workload", WORKLOADS)
def test_most_passes_replay_a_graph(dry_card, miniature, workload):
    def replayed_by_stage(*, with_keys):
        with two_sessions(miniature, with_keys=with_keys) as sessions:
            dry_card.take_counts()
            frames = (sessions[number].passes(rows) for number, rows in WORKLOADS[workload])
            return np.sum([[dry_card.take_counts().is_replayed for _ in passes] for passes in frames], axis=0)

    with_keys, without = replayed_by_stage(with_keys=True), replayed_by_stage(with_keys=False)
    print(f"{workload}: of {PASSES} passes, the stages replay {with_keys} with keys, and {without} without")
    assert with_keys.min() >= MIN_REPLAYED * PASSES
    assert without.max() < PASSES / 4


def test_a_dense_models_sessions_of_unequal_depth_replay_in_turn(dry_card, rig):
    """Only the masks of their graphs differ, and those are no nodes."""
    with closing(find(str(rig.model("Qwen3-8B", layers=2))).runtime("cuda").load(range(2))) as span:
        sessions = [Session([span], 0, prompt_rows=600), Session([span], 1)]
        replayed = []
        for session in sessions * 4:
            dry_card.take_counts()
            list(session.passes(4))
            replayed.append(dry_card.take_counts().is_replayed)
    assert replayed == [False] * 4 + [True] * 4


def test_replayed_shapes_give_the_same_logits_bit_for_bit(card, miniature):
    def logits_and_last_counts(*, with_keys):
        with two_sessions(miniature, with_keys=with_keys) as sessions:
            logits = []
            for number, rows in [(0, 2), (1, 3), (0, 3)] * 4:
                card.take_counts()
                *_, output = sessions[number].passes(rows)
                logits.append(output.scores.copy())
            return np.concatenate(logits), card.take_counts()

    (logits, counts), (expected, plain_counts) = (logits_and_last_counts(with_keys=each) for each in (True, False))
    assert (counts.is_replayed, plain_counts.is_replayed) == (True, False)
    assert np.isfinite(logits).all()
    np.testing.assert_array_equal(logits, expected)


def test_a_catch_up_pass_runs_only_the_kernels_that_fill_the_kv_cache(dry_card, miniature, tmp_path, monkeypatch):
    def kernels():
        runtime = miniature.runtime("cuda")
        with closing(runtime.with_head(find_head(None, miniature, runtime.cutter)).load(range(8))) as span:
            kv_cache, head = span.reserve(16), span.draft_head
            inputs = inputs_of(span, kv_cache, TEXT[:16])
            feed(head, kv_cache, inputs[:11])
            head.step([(head.id_of(kv_cache), None)])
            dry_card.take_counts()
            found = []
            for new in (inputs[11:12], inputs[12:]):  # The last input of a round has a pass of its own, which drafts.
                feed(head, kv_cache, new)
                head.step([(head.id_of(kv_cache), None)])
                found.append(dry_card.take_counts().kernels)
            return found[1] - found[0]

    shortened = kernels()
    (tmp_path / "sitecustomize.py").write_text(WHOLE_CATCH_UP)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    whole = kernels()
    print(f"a catch-up pass has {shortened} kernels, of {whole}")
    assert 0 < shortened <= 17 < whole


def test_a_head_drafts_the_same_if_the_user_asks_cuda_to_fork_its_streams(gpu, tmp_path, monkeypatch):
    """CUDA would fork them only in a pass of one row, such as the catch-up pass for a text of three tokens."""

    def logits():
        with headed_model("mtp-qwen35", tmp_path, deterministic=False) as model:
            assert (model.whole.graph_fault, model.whole.draft_head.step_fault) == ("", "")
            return np.array([model.head_logits(TEXT[start : start + 3]) for start in range(3)])

    monkeypatch.setattr(tiny_heads, "PROCESSOR", gpu)
    expected = logits()
    monkeypatch.setenv("GGML_CUDA_GRAPH_OPT", "1")
    np.testing.assert_array_equal(logits(), expected)
