"""A head's trimmed and batched steps. `tests/faults/gguf/test_head_families.py` runs a part on all families."""

import os
from contextlib import ExitStack, closing
from dataclasses import replace

import numpy as np
import pytest

from dsd_core.speculation.drafting.vocabulary_ranges import TokenRange
from dsd_core.speculation.sampling.history import History
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_engine.model.interface import Taps
from dsd_engine.model.sampler import Sampler, SampleRequest
from tests.engine.llama_cpp.heads.tiny_heads import LAYERS, TEXT, chain_rows, feed, headed_model, inputs_of

NARROW, WIDE = RANGES = TokenRange(128, 256, 260), TokenRange(192, 256, 260)
ROUNDING = 0.05
GREEDY = Sampler(ChoiceRule(SamplingParams()))

FAULTY_WORKER = """
import os
from dsd_engine.llama_cpp.worker.heads.context import HeadContext
from dsd_engine.llama_cpp.worker.heads.trimmed_logits import TrimmedPass
{}
"""
FAULTS = {
    "trimmed steps differ": "TrimmedPass.unpack = lambda own, rows: list(rows[:, : own._kept.size])",
    "batched steps differ": "HeadContext._logits = lambda own, rows, f=HeadContext._logits: f(own, rows)[::-1]",
    "batched or trimmed steps failed": "TrimmedPass._products = lambda *_: os._exit(1)",
}
POISON = """
import numpy as np
def place(own, parts, cells, place=HeadContext._place):
    for part in parts:
        if part.tokens[-1] == 7:
            part.states[:] = np.nan
    return place(own, parts, cells)
HeadContext._place = place
"""
"""Makes the states that come with token 7 non-finite."""


@pytest.fixture(scope="module")
def headed(tmp_path_factory):
    with headed_model("mtp-qwen35", tmp_path_factory.mktemp("headed")) as model:
        yield model


@pytest.fixture(scope="module")
def trimmed(headed):
    """The unsplit model, whose head has ranges although its vocabulary is tiny."""
    with load_trimmed(headed) as span:
        yield span


def load_trimmed(headed):
    if headed.head.file.kind != "mtp":
        pytest.skip("not applicable: only MTP heads are trimmed")
    head = replace(headed.head, file=replace(headed.head.file, ranges=RANGES))
    return closing(headed.runtime().with_head(head).load(range(LAYERS)))


@pytest.fixture
def patch_workers(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    return lambda code: (tmp_path / "sitecustomize.py").write_text(FAULTY_WORKER.format(code))


def steps_of(span, texts, ranges):
    """Return the logits of sessions that have read `texts`, and then draft together with one of `ranges` in each step."""
    head = span.draft_head
    with ExitStack() as stack:
        memories = [stack.enter_context(closing(span.reserve(len(text)))) for text in texts]
        for memory, text in zip(memories, texts, strict=True):
            feed(head, memory, inputs_of(span, memory, text))
        ids = list(map(head.id_of, memories))
        return [head.step([(each, 50 + step if step else None) for each in ids], kept) for step, kept in enumerate(ranges)]


def drafts_after(span, texts, masks=None):
    """Return the head's drafts after one pass over `texts`. A session may have a grammar that always allows its mask."""
    found = [[] for _ in texts]
    with ExitStack() as stack:
        batch = []
        for text, drafts, mask in zip(texts, found, masks or [None] * len(texts), strict=True):
            rows = chain_rows(stack.enter_context(closing(span.reserve(len(text)))), text, Taps(span.draft_head.layers))
            grammar = None if mask is None else lambda _, mask=mask: mask
            rows.sampling = SampleRequest(GREEDY, [History.of(np.array(text))], grammar, head_depth=3, on_drafts=drafts.append)
            rows.keep = len(text)
            batch.append(rows)
        assert not [output for finished in span.compute(batch) for output in finished if isinstance(output, Exception)]
    return [drafts for (drafts,) in found]


def candidates(drafts):
    return [[token for token, _ in step] for step in drafts.steps]


def test_the_check_at_the_load_passes(headed):
    assert headed.whole.draft_head.step_fault == (None if headed.head.file.block else "")


def test_trimmed_logits_equal_the_whole_ones_while_the_range_changes(headed, trimmed):
    assert trimmed.draft_head.step_fault == ""
    if headed.source.cutter.model.architecture == "cohere2moe":  # It scales its logits.
        assert drafts_after(trimmed, [TEXT[:9]])[0].range_size == 0
        return
    ranges = NARROW, NARROW, WIDE, None, NARROW
    whole = steps_of(trimmed, [TEXT[:9]], [None] * len(ranges))
    for (found,), (expected,), kept in zip(steps_of(trimmed, [TEXT[:9]], ranges), whole, ranges, strict=True):
        if kept is not None:
            assert found.tokens.tolist() == [*range(kept.stop), *range(256, 260)]
            assert found.values == pytest.approx(expected.values[found.tokens], abs=1e-5)


@pytest.mark.parametrize("kept", [None, NARROW])
def test_sessions_in_one_step_get_the_logits_of_their_own_steps(trimmed, kept):
    texts = TEXT[:2], TEXT[10:210], TEXT[300:305], TEXT[400:600]  # Their inputs do not fit into one pass.
    together = steps_of(trimmed, texts, [kept] * 3)
    for index, text in enumerate(texts):
        for step, (alone,) in zip(together, steps_of(trimmed, [text], [kept] * 3), strict=True):
            assert step[index].values == pytest.approx(alone.values, abs=ROUNDING)


def test_a_grammar_that_allows_nothing_in_the_range_ends_only_its_own_drafts(trimmed):
    outside = np.packbits(np.arange(260) == 200, bitorder="little")
    texts = TEXT[:100], TEXT[100:200]
    starved, other = drafts_after(trimmed, texts, [outside, None])
    assert not starved.steps
    assert other.steps
    assert candidates(other)[0][0] == candidates(drafts_after(trimmed, texts[1:])[0])[0][0]


def test_drafts_report_their_range_which_widens_for_a_text_that_leaves_it(trimmed):
    texts = TEXT[:100], [*TEXT[:50], *[150] * 50], [*TEXT[:50], *[230] * 50]
    alone = [drafts_after(trimmed, [text])[0] for text in texts]
    assert [drafts.range_size for drafts in alone] == [NARROW.size, WIDE.size, 0]
    assert [(drafts.range_size, drafts.is_batched) for drafts in drafts_after(trimmed, texts[:2])] == [(WIDE.size, True)] * 2


@pytest.mark.faults("gguf")
@pytest.mark.parametrize("cause", FAULTS)
def test_a_head_that_fails_the_check_drafts_with_plain_steps_and_says_so(headed, patch_workers, caplog, cause):
    texts = TEXT[:100], TEXT[100:200]
    expected = [drafts_after(headed.whole, [text])[0] for text in texts]
    patch_workers(FAULTS[cause])
    with load_trimmed(headed) as span:
        found = drafts_after(span, texts)
    assert cause in caplog.text
    assert [(drafts.range_size, drafts.is_batched) for drafts in found] == [(0, False)] * 2
    assert [candidates(drafts)[0][0] for drafts in found] == [candidates(drafts)[0][0] for drafts in expected]


@pytest.mark.faults("gguf")
@pytest.mark.parametrize("poisoned_step", [0, 1])
def test_a_non_finite_state_ends_only_its_own_sessions_steps(headed, patch_workers, poisoned_step):
    patch_workers(POISON)
    texts = [TEXT[:9], [*TEXT[10:30], 8 if poisoned_step else 7], TEXT[40:45]]
    with load_trimmed(headed) as span, ExitStack() as stack:
        expected = steps_of(span, texts[::2], [NARROW] * 3)
        head, ids = span.draft_head, []
        for text in texts:
            memory = stack.enter_context(closing(span.reserve(len(text))))
            feed(head, memory, inputs_of(span, memory, text))
            ids.append(head.id_of(memory))
        for step, others in enumerate(expected):
            drafts = [50 + step if step else None] * 2
            steps = list(zip(ids[::2], drafts, strict=True))
            found = head.step(steps + ([(ids[1], 7 if step else None)] if step <= poisoned_step else []), NARROW)
            assert step != poisoned_step or found[-1] is None
            for logits, wanted in zip(found, others, strict=False):
                assert logits.values == pytest.approx(wanted.values, abs=ROUNDING)
