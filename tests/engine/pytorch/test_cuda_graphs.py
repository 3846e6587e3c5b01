"""Capture, check and replay of CUDA graphs, with the stand-in of `recorded_graphs.py`."""

import logging
from unittest.mock import Mock

import pytest
import torch
from transformers.models.llama import modeling_llama

from dsd_core.speculation.drafting.contexts import Contexts
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_core.speculation.sampling.target import ChoiceRule
from dsd_engine.model.drafter import ModelDrafter
from dsd_engine.pytorch import experts, graph_plan
from dsd_engine.pytorch.span import Span
from tests.engine.pytorch import recorded_graphs
from tests.engine.pytorch.conftest import LAYERS, VOCABULARY, TreeSession, assert_same_scores
from tests.engine.pytorch.recorded_graphs import counted_calls, memory_of
from tests.engine.pytorch.sessions import ChainSession, assert_own_logits, feed_together

LATENT = ("deepseek_v3", "glm4_moe_lite")


@pytest.fixture(autouse=True)
def as_on_cuda(monkeypatch):
    recorded_graphs.install(monkeypatch)
    monkeypatch.setattr(graph_plan, "ROW_COUNTS", (1, 8))


def halves(tiny, **options):
    return [Span.load(tiny.source, layers, **options) for layers in (range(2), range(2, LAYERS))]


def warnings_of(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


def check_decoding(tiny, spans, tokens):
    """Prefill eagerly, and decode in passes of 1, 3 and 8 rows. Return the replays."""
    first, second = ChainSession(spans), ChainSession(spans)
    feed_together(spans, {first: tokens[:9], second: tokens[3:10]})
    replays = 0
    for frames in ({first: tokens[:1]}, {second: tokens[1:3], first: tokens[3:4]}, {first: tokens[4:9], second: tokens[5:8]}):
        with counted_calls() as calls:
            found = feed_together(spans, frames)
        assert_own_logits(tiny, frames, found)
        replays += calls["replay"]
    return replays


@pytest.mark.sampled("core")
def test_decode_frames_of_every_family_replay_graphs_or_stay_eager(family, tiny, tokens, caplog):
    spans = halves(tiny)
    assert [span.graphs.row_counts for span in spans] == [[] if family in LATENT else [1, 8]] * 2
    assert check_decoding(tiny, spans, tokens) == (0 if family in LATENT else 3 * (LAYERS + 2))
    assert ("latent attention" in spans[0].graphs.describe()) == (family in LATENT)
    assert not warnings_of(caplog)


@pytest.mark.faults("core")
@pytest.mark.parametrize("dtype", ["bf16", "fp16"])
def test_graphs_pass_their_check_in_16_bits(family, tiny, dtype):
    assert [span.graphs.problem for span in halves(tiny, dtype=dtype)] == ["", ""]


@pytest.mark.faults("core")
def test_layers_that_share_a_kv_cache_replay_graphs(make_tiny, tokens):
    small = {"hidden_size_per_layer_input": 8, "vocab_size_per_layer_input": VOCABULARY, "num_kv_shared_layers": 2}
    tiny = make_tiny("gemma4_text", **small)
    assert check_decoding(tiny, [Span.load(tiny.source, range(LAYERS))], tokens) == 3 * (LAYERS + 1)


@pytest.mark.faults("core")
def test_a_tree_in_freed_slots_replays_a_graph(llama, tokens):
    session = TreeSession(halves(llama))
    root, _ = session.feed_run(tokens[:9], None)
    refuted, _ = session.feed(tokens[20:23], [root] * 3)
    session.free(refuted[0], refuted[2])
    with counted_calls() as calls:
        _, found = session.feed(tokens[9:12], [root, root, refuted[1]])
    assert calls["replay"] == LAYERS + 2
    paths = [tokens[9]], [tokens[10]], [tokens[21], tokens[11]]
    assert_same_scores(found, torch.stack([llama.logits(tokens[:9] + path)[-1] for path in paths]))


@pytest.mark.faults("core")
def test_a_draft_model_replays_graphs_for_its_trees(llama, tokens):
    drafter = ModelDrafter(Span.load(llama.source, range(LAYERS)), ChoiceRule(SamplingParams()), 64)
    trunk, tails = tuple(tokens[:12]), ((3,), (4,), (5,))
    drafter.guess(Contexts(trunk, ((),)), 1)
    with counted_calls() as calls:
        guesses = drafter.guess(Contexts(trunk, tails), 1)
    assert calls["replay"] == LAYERS + 1
    assert [guess[0].token for guess in guesses] == [int(llama.logits([*trunk, *tail])[-1].argmax()) for tail in tails]


@pytest.mark.faults("core")
def test_a_replayed_pass_of_36_layers_takes_at_most_500_calls_views_included(make_tiny, tokens):
    tiny = make_tiny("qwen3", num_hidden_layers=36, layer_types=["full_attention"] * 36)
    spans = [Span.load(tiny.source, range(36), dtype="bf16")]
    session = ChainSession(spans)
    feed_together(spans, {session: tokens[:9]})
    with counted_calls() as calls:
        feed_together(spans, {session: tokens[9:12]})
    print(f"{calls.total() - calls['view']} calls, and {calls['view']} views")
    assert calls["replay"] == 37
    assert calls.total() <= 500


@pytest.mark.sampled("core")
def test_poisoned_buffers_and_padding_reach_no_answer(tiny, tokens):
    spans = halves(tiny)
    first, second = ChainSession(spans), ChainSession(spans)
    for frames in ({first: tokens[:8]}, {second: tokens[7:9]}, {first: tokens[8:9]}, {second: tokens[:2], first: tokens[:1]}):
        with torch.inference_mode():
            for graph in (graph for span in spans for graph in span.graphs._graphs):
                graph._inputs.fill_(torch.nan if graph._inputs.is_floating_point() else VOCABULARY)
                graph._positions.fill_(-1)
                for piece in graph._pieces:
                    piece.poison()
        assert_own_logits(tiny, frames, feed_together(spans, frames))


def test_a_session_with_nan_in_its_kv_cache_fails_alone_in_a_replay(llama, tokens):
    spans = [Span.load(llama.source, range(LAYERS))]
    good, bad = ChainSession(spans), ChainSession(spans)
    feed_together(spans, {good: tokens[:3], bad: tokens[:3]})
    bad.caches[0]._layers[0][1].fill_(torch.nan)
    failed, found = feed_together(spans, {bad: tokens[3:5], good: tokens[3:5]})
    assert "left the range" in str(failed)
    assert_own_logits(llama, {good: tokens[3:5]}, [found])


def plant(monkeypatch, kind, change):
    forward = kind.forward
    monkeypatch.setattr(kind, "forward", lambda module, *given, **named: change(forward, module, *given, **named))
    monkeypatch.setattr("dsd_engine.pytorch.fast_paths._called_directly", lambda kind: kind)


def test_a_value_that_python_has_baked_into_a_graph_is_caught(llama, tokens, monkeypatch, caplog):
    def with_the_position_as_a_constant(forward, module, hidden, position_ids):
        if position_ids.numel() == 1:  # Reading memory directly is no operator, so no capture can refuse it.
            position_ids = torch.full_like(position_ids, int(position_ids.numpy()[0, 0]))
        return forward(module, hidden, position_ids)

    plant(monkeypatch, modeling_llama.LlamaRotaryEmbedding, with_the_position_as_a_constant)
    spans = [Span.load(llama.source, range(LAYERS))]
    assert spans[0].graphs.row_counts == [8]
    expected = "CUDA graphs: those of 1 rows differ from the eager pass and are dropped, which slows decoding"
    assert warnings_of(caplog) == [expected]
    assert check_decoding(llama, spans, tokens) == 3 * (LAYERS + 1)


def read_back(forward, module, hidden):
    return forward(module, hidden) * (1 + 0 * hidden.sum().item())


def run_out_of_memory(forward, module, hidden):
    if hidden.shape[1] == 1 and recorded_graphs.is_capturing():
        raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB.")
    return forward(module, hidden)


@pytest.mark.parametrize(("fault", "cause"), [(read_back, "is capturing"), (run_out_of_memory, "out of memory")])
def test_a_capture_that_fails_costs_only_speed(llama, tokens, monkeypatch, caplog, fault, cause):
    plant(monkeypatch, modeling_llama.LlamaMLP, fault)
    spans = [Span.load(llama.source, range(LAYERS))]
    assert spans[0].graphs.row_counts == []
    [warning] = warnings_of(caplog)
    assert cause in warning
    assert check_decoding(llama, spans, tokens) == 0


def test_a_replay_that_is_refused_costs_only_speed(llama, tokens, monkeypatch, caplog):
    spans = [Span.load(llama.source, range(LAYERS))]
    monkeypatch.setattr(recorded_graphs.RecordedGraph, "replay", Mock(side_effect=RuntimeError("Offset increment outside")))
    assert check_decoding(llama, spans, tokens) == 0
    assert warnings_of(caplog) == ["CUDA graphs: a replay failed (Offset increment outside), and such passes are eager"]


@pytest.mark.faults("core")
def test_graphs_outlast_the_other_spans_that_a_process_loads_and_unloads(llama, tokens):
    spans = [Span.load(llama.source, range(LAYERS))]
    for _ in range(recorded_graphs.POOL_STREAMS):
        assert Span.load(llama.source, range(1)).graphs.row_counts == [1, 8]
    assert check_decoding(llama, spans, tokens) == 3 * (LAYERS + 1)


def test_the_idle_memory_of_the_graphs_pool_is_not_offered_to_kv_caches(llama, monkeypatch):
    segments = [{"segment_pool_id": pool, "total_size": 500, "allocated_size": 200} for pool in ("own", "default")]
    monkeypatch.setattr(torch.cuda, "graph_pool_handle", lambda: "own")
    monkeypatch.setattr(torch.cuda, "memory_snapshot", lambda: segments)
    monkeypatch.setattr("dsd_engine.pytorch.span.available_bytes", lambda device: 1000)
    assert Span.load(llama.source, range(1)).free_bytes() == 700


def test_a_rope_that_depends_on_the_length_stays_eager(make_tiny, caplog):
    tiny = make_tiny("llama", rope_parameters={"rope_type": "dynamic", "rope_theta": 1e4, "factor": 2.0})
    graphs = Span.load(tiny.source, range(1)).graphs
    assert (graphs.row_counts, warnings_of(caplog)) == ([], [])
    assert graphs.describe().startswith("this llama model stays eager")


@pytest.mark.faults("core")
@pytest.mark.parametrize("family", ["gemma4_text", "glm4_moe", "gpt_oss", "minimax_m2", "mixtral", "qwen3_moe"])
def test_a_mixture_gets_exactly_the_graphs_whose_experts_need_no_host(tiny, tokens, monkeypatch):
    monkeypatch.setattr(graph_plan, "ROW_COUNTS", (1, 2, 4))
    [gate_up, *_] = [weight for name, weight in tiny.model.named_parameters() if name.endswith("experts.gate_up_proj")]
    for rows, expected in ((3, [1, 2]), (4, [1, 2, 4])):
        monkeypatch.setattr(experts, "MAX_COPIED_BYTES", rows * 2 * gate_up[0].nbytes)
        graphs = Span.load(tiny.source, range(LAYERS)).graphs
        assert (graphs.row_counts, graphs.problem) == (expected, "")


@pytest.mark.sampled("core")
def test_the_plan_has_the_memory_that_graphs_keep(family, tiny, monkeypatch):
    monkeypatch.setattr(graph_plan, "PIECE_BYTES", 0)
    runtime, layers = tiny.source.runtime("cpu"), range(1, 3)
    breaks = [each for graph in runtime.load(layers).graphs._graphs for each in graph._breaks]
    held = [tensor for each in breaks for tensor in (each.call.query, each.call.key, each.call.value, each.output)]
    kept = sum({memory_of(tensor): tensor.untyped_storage().nbytes() for tensor in held}.values())
    planned = runtime.size(0)
    monkeypatch.setattr(graph_plan, "has_graphs", lambda device: False)
    without = runtime.size(0)
    assert kept <= sum(planned.layers[1:3]) - sum(without.layers[1:3]) <= 2 * kept
    assert (planned.buffers - without.buffers > graph_plan.FIXED_BYTES) == (family not in LATENT)
