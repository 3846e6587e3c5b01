"""Sampling in the worker gives the same result as sampling its logits in the parent process."""

from contextlib import closing
from dataclasses import replace

import numpy as np
import pytest

from dsd_core.errors import ProtocolError, UnsupportedModel, UsageError
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_engine.llama_cpp.ipc import process
from dsd_engine.model.interface import TreeRows, compute_alone, samples_of
from dsd_engine.model.sampler import Sampler, SampleRequest
from tests.engine.llama_cpp import tiny_models
from tests.engine.llama_cpp.tiny_models import VOCABULARY, load, write_model

POISON = 95
"""The token whose embedding is NaN."""
PARENTS = [0, 1, 2, 3, 3, 5, 2, 4, 8]
TOKENS = [7, 8, 7, 9, 10, 9, 11, 7, 12]
GREEDY = Sampler(ChoiceRule(SamplingParams()))
PENALTIES = SamplingParams(0.8, seed=2**63 + 1, repetition_penalty=3.0, frequency_penalty=-2.0, logit_bias=((5, 2.0),))


@pytest.fixture(scope="module")
def span(tmp_path_factory):
    weights = tiny_models._weights

    def poisoned(name, shape, random):
        values = weights(name, shape, random)
        if name == "token_embd.weight":
            values[POISON] = np.nan
        return values

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tiny_models, "_weights", poisoned)
        model = write_model(tmp_path_factory.mktemp("sampling") / "tiny.gguf", "llama")
    with closing(*load(model)) as loaded:
        yield loaded


def history_of(row, tokens):
    return [*history_of(PARENTS[row - 1], tokens), tokens[row - 1]] if row else []


def frame(kv_cache, start, stop, sampler, mask=None, tokens=TOKENS):
    """Return the rows start:stop of the tree, each but the first asking for a sample."""
    ids = np.arange(start + 1, stop + 1)
    histories = [np.array(history_of(row, tokens)) for row in ids]
    positions, asked = np.array([len(history) - 1 for history in histories]), range(1, stop - start)
    sampling = SampleRequest(sampler, histories[1:], mask)
    parents, own = np.array(PARENTS[start:stop]), np.array(tokens[start:stop])
    return TreeRows(kv_cache, ids, parents, positions, (), own, None, asked, sampling=sampling)


def some_tokens(completion):
    allowed = np.arange(VOCABULARY) % 3 == completion[:].sum() % 3
    return None if len(completion) == 2 else np.packbits(allowed, bitorder="little")


@pytest.mark.parametrize(
    ("sampler", "mask"),
    [
        (GREEDY, None),
        (Sampler(ChoiceRule(SamplingParams(1.0, seed=4), choice_index=2)), None),
        (Sampler(ChoiceRule(PENALTIES, top_count=3, answer_at=1)), None),
        (Sampler(ChoiceRule(SamplingParams(np.float32(0.5), top_k=9, seed=1), top_count=20, answer_at=1)), some_tokens),
        (Sampler(ChoiceRule(SamplingParams(), top_count=2, scored_tokens=tuple(TOKENS))), None),
        (Sampler(ChoiceRule(PENALTIES), draft_vocab_size=80), None),
    ],
    ids=["greedy", "seeded", "penalties", "grammar", "scoring", "drafts"],
)
def test_the_worker_samples_like_the_parent(span, sampler, mask):
    found = []
    for in_worker in (True, False):
        with closing(span.reserve(20)) as kv_cache:
            samples = []
            for start, stop in ((0, 1), (1, 5), (5, 9)):
                rows = frame(kv_cache, start, stop, sampler, mask)
                output = compute_alone(span, rows if in_worker else replace(rows, sampling=None))
                assert (output.scores is None) == in_worker
                samples += samples_of(rows, output)
        found.append([(each.tokens.tolist(), each.scores.tolist()) if sampler.draft_vocab_size else each for each in samples])
    assert len(found[0]) == 6
    assert found[0] == found[1]


def test_masks_are_computed_after_the_pass_has_left_and_sent_once(span, monkeypatch):
    order, write = [], process.write

    def logged(stream, message):
        order.append((message.kind, len(message.arrays)))
        write(stream, message)

    def mask(_):
        order.append("mask")
        return np.packbits(np.arange(VOCABULARY) == 17, bitorder="little")

    with closing(span.reserve(20)) as free, closing(span.reserve(20)) as bound, monkeypatch.context() as patch:
        patch.setattr(process, "write", logged)
        [outputs] = span.compute([frame(free, 0, 4, GREEDY), frame(bound, 0, 4, GREEDY, mask)])
    assert order == [("sample", 2), "mask", "mask", "mask", ("readout", 2)]
    assert [{verdict.choice for verdict in output.samples} == {17} for output in outputs] == [False, True]


def too_complex(completion):
    raise UsageError("the schema cannot be enforced")


@pytest.mark.parametrize("in_worker", [True, False])
def test_a_mask_beyond_the_limits_fails_a_committed_row_but_no_draft(span, in_worker):
    def mask(completion):
        return too_complex(completion) if len(completion) == 4 else some_tokens(completion)

    def choices(mask, keep):
        with closing(span.reserve(20)) as kv_cache:
            rows = replace(frame(kv_cache, 0, 4, GREEDY, mask), keep=keep)
            output = compute_alone(span, rows if in_worker else replace(rows, sampling=None))
            return [verdict.choice for verdict in samples_of(rows, output)]

    assert choices(mask, keep=3)[:2] == choices(some_tokens, keep=3)[:2]
    with pytest.raises(UsageError, match="cannot be enforced"):
        choices(mask, keep=4)


@pytest.mark.parametrize(
    ("fault", "error"),
    [
        ({"sampler": GREEDY, "mask": too_complex}, UsageError),
        ({"sampler": Sampler(ChoiceRule(SamplingParams(), scored_tokens=(1, 2)))}, ProtocolError),
        ({"sampler": GREEDY, "tokens": [7, POISON, 7, 9]}, UnsupportedModel),
    ],
    ids=["grammar", "short prompt to score", "NaN logits"],
)
def test_a_failed_row_ends_only_its_own_session(span, fault, error):
    with closing(span.reserve(20)) as alone:
        compute_alone(span, frame(alone, 0, 4, GREEDY))
        expected = compute_alone(span, frame(alone, 4, 9, GREEDY)).samples
    with closing(span.reserve(20)) as good, closing(span.reserve(20)) as bad:
        compute_alone(span, frame(good, 0, 4, GREEDY))
        with pytest.raises(error):
            compute_alone(span, frame(bad, 0, 4, **fault))
        found = compute_alone(span, frame(good, 4, 9, GREEDY)).samples
    assert [verdict.choice for verdict in found] == [verdict.choice for verdict in expected]


def test_sessions_in_one_pass_keep_their_own_sampling_parameters(span):
    samplers = [Sampler(ChoiceRule(SamplingParams(50.0, seed=seed, repetition_penalty=2.0))) for seed in range(3)]
    kv_caches = [span.reserve(20) for _ in range(6)]
    [together] = span.compute([frame(kv_cache, 0, 9, sampler) for kv_cache, sampler in zip(kv_caches, samplers, strict=False)])
    alone = [compute_alone(span, frame(kv_cache, 0, 9, each)) for kv_cache, each in zip(kv_caches[3:], samplers, strict=True)]
    for kv_cache in kv_caches:
        kv_cache.close()
    choices = [tuple(verdict.choice for verdict in output.samples) for output in (*together, *alone)]
    assert choices[:3] == choices[3:]
    assert len(set(choices)) == 3
    assert not span.context.sampling._sessions


@pytest.mark.parametrize("length", [3, 70])
def test_nan_logits_do_not_affect_other_sessions_in_the_same_pass(span, length):
    def prompt(kv_cache, token):
        ids, sampling = np.arange(1, length + 1), SampleRequest(GREEDY, [np.empty(0, np.int64)])
        return TreeRows(kv_cache, ids, ids - 1, ids - 1, (), np.full(length, token), None, [length - 1], sampling=sampling)

    kv_caches = [span.reserve(length) for _ in range(4)]
    expected = compute_alone(span, prompt(kv_caches[3], 7)).samples[0].choice
    batch = [prompt(kv_cache, token) for kv_cache, token in zip(kv_caches, (7, POISON, 7), strict=False)]
    first, poisoned, last = [output for outputs in span.compute(batch) for output in outputs]
    for kv_cache in kv_caches:
        kv_cache.close()
    assert isinstance(poisoned, UnsupportedModel)
    assert [first.samples[0].choice, last.samples[0].choice] == [expected] * 2


@pytest.mark.parametrize(("keep", "sampled"), [(2, [2, 7]), (3, [2, 3, 7]), (None, [2, 3, 4, 5, 6, 7, 8, 9])])
def test_drafts_that_the_frames_own_choices_refute_are_not_sampled(span, keep, sampled):
    """The target always chooses 11, which only row 7 holds. A committed row is sampled whatever it holds."""
    sampler = Sampler(ChoiceRule(SamplingParams(logit_bias=((11, 100.0),))))
    with closing(span.reserve(20)) as kv_cache:
        rows = frame(kv_cache, 0, len(TOKENS), sampler)
        rows.keep, rows.sampling.skips_refuted = keep, True
        assert [verdict.node for verdict in compute_alone(span, rows).samples] == sampled
