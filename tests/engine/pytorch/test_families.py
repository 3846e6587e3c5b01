"""Every family, cut into spans and fed as a tree, against the whole model of transformers."""

from collections.abc import Callable

import numpy as np
import pytest
import torch

from dsd_core.errors import InvalidSpan
from dsd_core.model_settings import ModelSettings
from dsd_engine.pytorch import families
from dsd_engine.pytorch.span import Span
from tests.engine.pytorch.conftest import (
    FAMILIES,
    LAYERS,
    VOCABULARY,
    WINDOWED,
    MakeTiny,
    Tiny,
    TreeSession,
    assert_same_scores,
)

OpenSession = Callable[..., TreeSession]


def test_chunked_prefill_across_spans_gives_the_unsplit_models_logits(
    tiny: Tiny, open_session: OpenSession, tokens: list[int]
) -> None:
    session = open_session(tiny.source)
    last, scores = None, []
    for chunk in (tokens[:9], tokens[9:23], tokens[23:]):
        last, chunk_scores = session.feed_run(chunk, last)
        scores.append(chunk_scores)
    assert_same_scores(torch.cat(scores), tiny.logits(tokens))


@pytest.mark.sampled("core")
def test_skipping_unrequested_rows_does_not_change_the_other_logits(
    tiny: Tiny, open_session: OpenSession, tokens: list[int]
) -> None:
    session = open_session(tiny.source)
    last, _ = session.feed_run(tokens[:9], None, asked=[])
    last, some = session.feed_run(tokens[9:18], last, asked=[1, 4])
    _, rest = session.feed_run(tokens[18:], last)
    assert_same_scores(torch.cat([some, rest]), tiny.logits(tokens)[[10, 13, *range(18, len(tokens))]])


@pytest.mark.sampled("core")
def test_each_branch_of_a_tree_gives_the_logits_of_a_separate_sequence(
    tiny: Tiny, open_session: OpenSession, tokens: list[int]
) -> None:
    session = open_session(tiny.source)
    prompt, branches = tokens[:9], [tokens[9:14], tokens[14:19], tokens[19:]]
    root, _ = session.feed_run(prompt, None)
    scores: list[list[torch.Tensor]] = [[], [], []]
    last: list[int | None] = [root] * 3
    for step in (0, 1, 2):  # the three branches in one frame
        last[:], step_scores = session.feed([branch[step] for branch in branches], last)
        for branch in range(3):
            scores[branch].append(step_scores[branch])
    for branch in (2, 0, 1):  # and each in a frame of its own
        _, rest = session.feed_run(branches[branch][3:], last[branch])
        scores[branch].extend(rest)
    for branch in range(3):
        alone = tiny.logits(prompt + branches[branch])[len(prompt) :]
        assert_same_scores(torch.stack(scores[branch]), alone)


@pytest.mark.sampled("core")
@pytest.mark.rotating
def test_garbage_in_freed_kv_slots_does_not_change_the_logits(tiny: Tiny, open_session: OpenSession, tokens: list[int]) -> None:
    session = open_session(tiny.source)
    root, _ = session.feed_run(tokens[:9], None)
    nodes, _ = session.feed(tokens[14:18], [root, root, root, root])
    slots = session.free(*nodes[:3])
    for store in session.stores:
        for keys, values in store._layers:
            keys[:, :, slots] = 1e30
            values[:, :, slots] = -1e30
    last, one = session.feed_run(tokens[9:10], root)  # into the first of them, the others lie between
    _, rest = session.feed_run(tokens[10:14], last)
    assert_same_scores(torch.cat([one, rest]), tiny.logits(tokens[:14])[9:])


@pytest.mark.sampled("core")
@pytest.mark.parametrize("dtype", ["bf16", "fp16"])
@pytest.mark.rotating
def test_half_precision_logits_are_close_to_float32(
    tiny: Tiny, dtype: str, open_session: OpenSession, tokens: list[int]
) -> None:
    session = open_session(tiny.source, dtype=dtype)
    _, scores = session.feed_run(tokens, None)
    exact = tiny.logits(tokens)
    assert scores.dtype == torch.float32
    similarity = torch.nn.functional.cosine_similarity(scores, exact, dim=-1)
    assert similarity.median() > 0.99  # a token near the border between two experts may go to the other


@pytest.mark.sampled("core")
@pytest.mark.parametrize("family", WINDOWED)
def test_the_fixtures_sliding_windows_affect_the_logits(
    family: str, tiny: Tiny, make_tiny: MakeTiny, tokens: list[int]
) -> None:
    """Otherwise the tests above would pass if the window were ignored."""
    blind = make_tiny(family, sliding_window=1000)
    assert (tiny.logits(tokens) - blind.logits(tokens)).abs().max() > 0.01


@pytest.mark.parametrize(
    ("family", "settings"),
    [
        ("granite", {"embedding_multiplier": 1.0}),
        ("granite", {"logits_scaling": 1.0}),
        ("gemma3_text", {"final_logit_softcapping": None}),
        ("llama", {"rope_parameters": {"rope_type": "default", "rope_theta": 10000.0}}),
        ("qwen3", {"rope_parameters": {"rope_type": "default", "rope_theta": 10000.0}}),
        ("qwen3_moe", {"norm_topk_prob": False}),
    ],
)
def test_the_fixtures_config_settings_affect_the_logits(
    family: str, settings: dict[str, object], saved_families: dict[str, Tiny], make_tiny: MakeTiny, tokens: list[int]
) -> None:
    difference = saved_families[family].logits(tokens) - make_tiny(family, **settings).logits(tokens)
    assert difference.abs().max() > 0.01


@pytest.mark.sampled("core")
@pytest.mark.rotating
def test_each_layer_can_be_a_span(tiny: Tiny, open_session: OpenSession, tokens: list[int]) -> None:
    session = open_session(tiny.source, tuple(range(LAYERS + 1)))
    _, scores = session.feed_run(tokens, None)
    assert_same_scores(scores, tiny.logits(tokens))


def test_moe_layers_keep_their_global_index_in_a_span(
    make_tiny: MakeTiny, open_session: OpenSession, tokens: list[int]
) -> None:
    """Which layers have experts is counted from the model's first layer, not from the span's."""
    tiny = make_tiny("qwen3_moe", decoder_sparse_step=2, mlp_only_layers=[3])
    _, scores = open_session(tiny.source).feed_run(tokens, None)
    assert_same_scores(scores, tiny.logits(tokens))


def test_longrope_models_are_served_up_to_their_original_context_length(make_tiny: MakeTiny, open_session: OpenSession) -> None:
    rope = {"rope_type": "longrope", "rope_theta": 1e4, "short_factor": [1.5] * 4, "long_factor": [4.0] * 4}
    tiny = make_tiny(
        "phi3",
        rope_parameters=rope | {"original_max_position_embeddings": 32},
        original_max_position_embeddings=32,
        sliding_window=None,
    )
    tokens = list(np.random.default_rng(0).integers(3, VOCABULARY, 32))
    _, scores = open_session(tiny.source).feed_run(tokens, None)
    assert_same_scores(scores, tiny.logits(tokens), tolerance=5e-5)
    assert tiny.source.max_positions == 32


def test_a_frame_too_large_for_folded_attention_gives_correct_logits(
    saved_families: dict[str, Tiny], open_session: OpenSession
) -> None:
    tiny = saved_families["qwen3"]
    tokens = list(np.random.default_rng(0).integers(3, VOCABULARY, 400))
    session = TreeSession([Span.load(tiny.source, range(LAYERS))], capacity=512)
    _, scores = session.feed_run(tokens, None)
    assert_same_scores(scores, tiny.logits(tokens), tolerance=5e-5)


@pytest.mark.parametrize("rows", [1, 300])
def test_attention_sinks_count_without_a_mask_and_without_folding(saved_families: dict[str, Tiny], rows: int) -> None:
    tiny, tokens = saved_families["gpt_oss"], list(np.random.default_rng(0).integers(3, VOCABULARY, rows))
    _, scores = TreeSession([Span.load(tiny.source, range(LAYERS))], capacity=512).feed_run(tokens, None)
    assert_same_scores(scores, tiny.logits(tokens), tolerance=1e-4)


def test_a_gemma_4_with_shared_kv_caches_is_served_only_whole(make_tiny: MakeTiny, tokens: list[int]) -> None:
    small = {"hidden_size_per_layer_input": 8, "vocab_size_per_layer_input": VOCABULARY, "num_kv_shared_layers": 2}
    tiny = make_tiny("gemma4_text", **small, enable_moe_block=False)
    runtime = tiny.source.runtime("cpu")
    session = TreeSession([span := runtime.load(range(LAYERS))], capacity=16)
    root, prompt = session.feed_run(tokens[:9], None)
    session.feed(tokens[20:22], [root, root])
    _, rest = session.feed_run(tokens[9:14], root)
    assert_same_scores(torch.cat([prompt, rest]), tiny.logits(tokens[:14]))
    assert runtime.size(64).span_bytes(span.layers) == pytest.approx(span.weight_bytes + span.kv_bytes(64), abs=256)
    assert range(2) in runtime.size(64).refused
    with pytest.raises(InvalidSpan, match="cannot split"):
        runtime.load(range(2))


def test_all_listed_families_are_tested() -> None:
    from dsd_engine.pytorch import families

    assert set(FAMILIES) == set(families.FAMILIES)


@pytest.mark.sampled("core")
@pytest.mark.parametrize("name", families.YARN_FAMILIES)
def test_added_yarn_gives_the_logits_of_a_checkpoint_that_states_it(make_tiny, open_session, tokens, name):
    plain = {"rope_type": "default", "rope_theta": 10000.0}
    yarn = plain | {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 8}
    source = make_tiny(name, rope_parameters=plain, max_position_embeddings=8).source.with_settings(ModelSettings("4"))
    _, scores = open_session(source).feed_run(tokens, None)
    assert source.shape.max_positions == 32
    assert_same_scores(scores, make_tiny(name, rope_parameters=yarn, max_position_embeddings=32).logits(tokens))
