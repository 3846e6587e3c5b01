"""One pass serves all sessions of a batch, and none of them can disturb another."""

from dataclasses import replace

import numpy as np
import pytest
import torch

from dsd_core.errors import OutOfCapacity, ProtocolError, UnsupportedModel
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.sampling.target import NO_HISTORY, ChoiceRule
from dsd_engine.model.interface import TreeRows
from dsd_engine.model.sampler import Sampler, SampleRequest
from dsd_engine.pytorch import tensors
from dsd_engine.pytorch.span import Span
from tests.engine.pytorch.conftest import LAYERS, VOCABULARY, assert_same_scores
from tests.engine.pytorch.recorded_graphs import counted_calls
from tests.engine.pytorch.sessions import ChainSession, assert_own_logits, feed_together


def halves(tiny):
    return [Span.load(tiny.source, layers) for layers in (range(2), range(2, LAYERS))]


def check_mixed_passes(tiny, spans, tokens):
    first, second, third = (ChainSession(spans) for _ in range(3))
    for frames in (
        {first: tokens[:9], second: tokens[5:7]},
        {second: tokens[7:8], third: tokens[10:24], first: tokens[9:12]},
        {third: tokens[:1], first: tokens[1:2], second: tokens[2:3]},
    ):
        assert_own_logits(tiny, frames, feed_together(spans, frames))


@pytest.mark.sampled("core")
def test_prefill_chunks_and_decode_frames_in_one_pass_get_their_own_logits(tiny, tokens):
    check_mixed_passes(tiny, halves(tiny), tokens)


def test_layers_that_share_a_kv_cache_serve_a_batch(make_tiny, tokens):
    small = {"hidden_size_per_layer_input": 8, "vocab_size_per_layer_input": VOCABULARY, "num_kv_shared_layers": 2}
    tiny = make_tiny("gemma4_text", **small)
    check_mixed_passes(tiny, [Span.load(tiny.source, range(LAYERS))], tokens)


def test_eight_sessions_take_as_many_matrix_products_as_one(llama, tokens):
    spans, products = halves(llama), []
    for count in (1, 8):
        with counted_calls() as calls:
            feed_together(spans, {ChainSession(spans): tokens[:2] for _ in range(count)})
        products.append(calls["linear"])
    assert products == [7 * LAYERS + 1] * 2


def test_each_session_of_a_batch_gets_only_the_rows_that_it_asked_for(llama, tokens):
    spans, asked = halves(llama), {9: [8], 4: [], 7: [5, 2]}
    frames = {ChainSession(spans): tokens[count : 2 * count] for count in asked}
    found = feed_together(spans, frames, lambda sent: asked[len(sent)])
    for sent, logits in zip(frames.values(), found, strict=True):
        assert_same_scores(logits, llama.logits(sent)[asked[len(sent)]])


@pytest.mark.parametrize("place", range(3))
@pytest.mark.parametrize(
    ("sent", "capacity", "error"), [([VOCABULARY], 8, ProtocolError), ([5] * 9, 8, OutOfCapacity), ([5], 0, ValueError)]
)
def test_a_bad_token_too_many_rows_or_a_closed_cache_fail_only_their_session(llama, tokens, place, sent, capacity, error):
    spans = halves(llama)
    good, bad = {ChainSession(spans): tokens[start : start + 4] for start in range(2)}, ChainSession(spans, 8)
    if not capacity:
        bad.caches[0].close()
    order = list(good.items())
    order.insert(place, (bad, sent))
    found = feed_together(spans, dict(order))
    assert isinstance(found.pop(place), error)
    assert_own_logits(llama, good, found)


@pytest.mark.parametrize(("value", "error"), [(torch.nan, ProtocolError), (torch.inf, ProtocolError), (None, UnsupportedModel)])
@pytest.mark.sampled("core")
def test_values_that_are_not_finite_fail_only_their_session(tiny, tokens, value, error):
    """With None, the input is sound, and the values arise within the pass."""
    spans = halves(tiny)
    good, bad = ChainSession(spans), ChainSession(spans)
    feed_together(spans, {good: tokens[:4], bad: tokens[:4]})
    [[sound, other]] = spans[0].compute([each.rows(0, tokens[4:6], None, []) for each in (good, bad)])
    if value is None:
        for keys, values in bad.caches[1]._layers:
            keys.fill_(torch.nan), values.fill_(torch.nan)
    else:
        other.hidden = tensors.pack(torch.full((2, 32), value))
    batch = [bad.rows(1, tokens[4:6], other.hidden, [0, 1]), good.rows(1, tokens[4:6], sound.hidden, [0, 1])]
    [[failed, output]] = spans[1].compute(batch)
    assert isinstance(failed, error)
    assert_same_scores(torch.from_numpy(output.scores), tiny.logits(tokens[:6])[4:])


def test_a_batch_that_runs_out_of_memory_is_computed_in_parts(llama, tokens, monkeypatch):
    spans, forward = halves(llama), Span.forward

    def with_little_memory(span, batch):
        if sum(len(rows.slots) for rows in batch) > 5:
            raise torch.OutOfMemoryError("CUDA out of memory")
        return forward(span, batch)

    monkeypatch.setattr(Span, "forward", with_little_memory)
    frames = {ChainSession(spans): tokens[:count] for count in (2, 12, 1, 3)}
    assert_own_logits(llama, frames, feed_together(spans, frames))


@pytest.mark.parametrize(("skips_refuted", "sampled"), [(False, [1, 2, 3, 4, 5]), (True, [1, 3, 5])])
def test_the_logits_of_refuted_drafts_are_not_read(llama, monkeypatch, skips_refuted, sampled):
    span, read, on_host = Span.load(llama.source, range(LAYERS)), [], Span._on_host
    monkeypatch.setattr(Span, "_on_host", lambda span, logits: (read.append(1), on_host(span, logits))[1])
    right = int(llama.logits([5])[-1].argmax())
    following, wrong = int(llama.logits([5, right])[-1].argmax()), (right + 1) % VOCABULARY
    after_wrong = int(llama.logits([5, wrong])[-1].argmax())
    tokens, parents, positions = np.array([[5, wrong, right, after_wrong, following], [0, 1, 1, 2, 3], [0, 1, 1, 2, 2]])
    request = SampleRequest(Sampler(ChoiceRule(SamplingParams())), [NO_HISTORY] * 5, skips_refuted=skips_refuted)
    rows = TreeRows(span.reserve(8), np.arange(1, 6), parents, positions, (), tokens, None, range(5), keep=1)
    [[output]] = span.compute([replace(rows, sampling=request)])
    assert [verdict.node for verdict in output.samples] == sampled
    assert len(read) == len(sampled)
    assert output.samples[0].choice == right
    assert output.samples[-1].choice == int(llama.logits([5, right, following])[-1].argmax())
