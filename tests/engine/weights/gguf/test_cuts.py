"""Where each architecture can be split, and the metadata of its spans, without llama.cpp."""

from collections.abc import Mapping

import numpy as np
import pytest

from dsd_core.errors import InvalidSpan, InvalidWeights, UnsupportedModel
from dsd_engine.weights.gguf.cuts import Cutter
from dsd_engine.weights.gguf.format import TensorShape, Value, decode, encode
from dsd_engine.weights.gguf.hyperparameters import Hyperparameters
from dsd_engine.weights.gguf.quirks import Quirks
from tests.engine.weights.gguf.small_model import METADATA, tensors

WINDOW = {"attention.sliding_window": 8, "rope.freq_base": 10000.0}


def cutter(
    architecture: str, layers: int, extra: Mapping[str, Value] | None = None, more: Mapping[str, TensorShape] | None = None
) -> Cutter:
    values = {key.removeprefix("llama."): value for key, value in METADATA.items() if key.startswith("llama.")}
    values |= {"block_count": layers, **(extra or {})}
    stored = {f"{architecture}.{key}": encode(value) for key, value in values.items()}
    return Cutter(Hyperparameters(architecture, values, stored, "model.gguf"), tensors(layers) | (more or {}))


def refusal(model: Cutter, span: range) -> str:
    with pytest.raises(InvalidSpan) as caught:
        model.cut(span)
    return str(caught.value)


def said(model: Cutter, span: range) -> dict[str, Value]:
    return {key.partition(".")[2]: decode(value) for key, value in model.cut(span).metadata.items()}


@pytest.mark.parametrize(
    ("architecture", "layers", "extra", "borders"),
    [
        ("llama", 6, {}, "1 to 5"),
        ("smollm3", 12, {}, "4, 8"),
        ("gemma4", 6, {}, "2 to 4"),
        ("cohere2", 8, WINDOW, "1 to 6"),
        ("ernie4_5-moe", 6, {"interleave_moe_layer_step": 2}, "2, 4"),
    ],
)
def test_a_refused_span_lists_the_valid_split_points(
    architecture: str, layers: int, extra: Mapping[str, Value], borders: str
) -> None:
    model = cutter(architecture, layers, extra)
    allowed = [at for at in range(1, layers) if not {range(at), range(at, layers)} & model.refused]
    assert len(allowed) == {"1 to 5": 5, "4, 8": 2, "2 to 4": 3, "1 to 6": 6, "2, 4": 2}[borders]
    for span in model.refused:
        assert refusal(model, span).endswith(f"cannot be served alone; cut it at {borders}")


def test_a_span_beyond_the_last_layer_is_refused() -> None:
    assert refusal(cutter("llama", 4), range(2, 5)) == "there are no layers 2:5; the model has 0:4"


def test_older_libraries_cannot_split_sliding_window_models() -> None:
    for architecture in ("gemma3", "afmoe"):
        model = cutter(architecture, 12, WINDOW).with_quirks(Quirks(is_early=True))
        assert refusal(model, range(8)).endswith("serve all of its layers, 0:12")
        assert model.allows(range(12))
    assert cutter("llama", 4).with_quirks(Quirks(is_early=True)).allows(range(2))


def test_a_library_that_ignores_window_patterns_splits_no_model_with_a_default_period() -> None:
    quirks = Quirks(ignores_patterns=True)
    assert refusal(cutter("gemma3", 12, WINDOW).with_quirks(quirks), range(4)).endswith("serve all of its layers, 0:12")
    assert cutter("afmoe", 12, WINDOW).with_quirks(quirks).allows(range(8))


@pytest.mark.parametrize(
    ("architecture", "extra"), [("exaone4", {}), ("smallthinker", {}), ("gemma4", {"embedding_length_per_layer_input": 256})]
)
def test_an_unsplittable_model_is_served_only_whole(architecture: str, extra: Mapping[str, Value]) -> None:
    model = cutter(architecture, 64, extra)
    assert refusal(model, range(32)).endswith("serve all of its layers, 0:64")
    assert len(model.cut(range(64)).tensors) == len(model.tensors)


def test_the_kv_cache_of_sparse_attention_includes_its_indexer() -> None:
    plain, sparse = (cutter("deepseek32", 2, extra).position_bytes for extra in ({}, {"attention.indexer.key_length": 128}))
    assert sparse == [nbytes + 256 for nbytes in plain]


def test_deepseek_spans_with_the_layer_count_of_a_lite_model_are_refused() -> None:
    model = cutter("deepseek2", 30, {"attention.q_lora_rank": 32})
    assert {len(span) for span in model.refused} == {26, 27}
    assert cutter("deepseek2", 27).refused == frozenset()


def test_per_layer_metadata_and_layer_counts_are_adjusted_to_the_span() -> None:
    heads = np.array([4, 4, 2, 2, 1, 1], np.int32)
    model = cutter("glm4moe", 6, {"attention.head_count_kv": heads, "leading_dense_block_count": 3, "nextn_predict_layers": 1})
    assert model.num_layers == 5
    span = said(model, range(2, 5))
    assert list(span["attention.head_count_kv"]) == [2, 2, 1]  # type: ignore[arg-type]
    assert (span["block_count"], span["leading_dense_block_count"], span["nextn_predict_layers"]) == (3, 1, 0)
    assert not any(piece.source.startswith("blk.5.") for piece in model.cut(range(2, 5)).tensors.values())


def test_a_span_in_the_middle_has_a_vocabulary_of_one() -> None:
    model = cutter("llama", 4)
    cut = model.cut(range(1, 3))
    assert decode(cut.metadata["llama.vocab_size"]) == 1
    assert (cut.tensors["token_embd.weight"].shape, cut.tensors["token_embd.weight"].source) == ((64, 1), "")
    assert cut.tensors["blk.1.attn_q.weight"].source == "blk.2.attn_q.weight"
    assert (cut.entry, cut.exit) == ("", "l_out-1")


def test_the_last_span_keeps_the_embedding_only_if_the_head_is_tied() -> None:
    model = cutter("llama", 4)
    assert model.cut(range(2, 4)).tensors["token_embd.weight"].source == ""
    tied = Cutter(model.model, {name: tensor for name, tensor in model.tensors.items() if name != "output.weight"})
    assert tied.cut(range(2, 4)).tensors["token_embd.weight"].source == "token_embd.weight"


def test_longrope_models_always_use_the_long_context_factors() -> None:
    ropes = {name: TensorShape(0, (8,)) for name in ("rope_factors_long.weight", "rope_factors_short.weight")}
    model = cutter("phi3", 4, more=ropes)
    assert not model.can_use_original_file
    assert {model.cut(range(4)).tensors[name].source for name in ropes} == {"rope_factors_long.weight"}


@pytest.mark.parametrize(
    ("architecture", "extra", "message"),
    [
        ("kimi-k3", {"kda.head_dim": 16}, "kimi-k3 keeps a recurrent state"),
        ("bert", {"attention.causal": False}, "bert does not generate text"),
        ("eagle3", {}, "eagle3 does not generate text"),
    ],
)
def test_an_unsupported_architecture_is_refused_by_name(architecture: str, extra: Mapping[str, Value], message: str) -> None:
    with pytest.raises(UnsupportedModel, match=message):
        cutter(architecture, 4, extra)


def test_metadata_of_the_wrong_type_or_length_is_refused() -> None:
    with pytest.raises(InvalidWeights, match=r"its llama.block_count is not a natural number; download it again"):
        cutter("llama", 4, {"block_count": "four"})
    with pytest.raises(
        InvalidWeights, match=r"its gemma2.attention.sliding_window_pattern does not have one number for each layer"
    ):
        cutter("gemma2", 4, {**WINDOW, "attention.sliding_window_pattern": np.array([True])})


V4_1_FLASH = {
    "attention.compress_ratios": np.array([0, 0, *[2] * 18, *[1] * 20], np.int32),
    "attention.kv_source_layers": np.array([2, 8, 14, 20], np.int32),
    "attention.indexer.source_layers": np.array([2, 8, 14, 20, 24, 28, 32, 36], np.int32),
    "attention.indexer.candidate_source_layer": 20,
    "ple.layers": np.array([1, 14], np.int32),
}


def test_deepseek_v4_1_flash_is_split_only_in_the_middle() -> None:
    model = cutter("deepseek41", 40, V4_1_FLASH)
    assert refusal(model, range(24)).endswith("cut it at 20")
    assert said(model, range(20, 40))["attention.indexer.source_layers"].tolist() == [0, 4, 8, 12, 16]


@pytest.mark.parametrize("key", ["attention.compress_ratios", "attention.kv_source_layers", "attention.kv_source_map"])
def test_damaged_source_layers_are_refused(key: str) -> None:
    with pytest.raises(InvalidWeights, match=key):
        cutter("deepseek41", 40, {**V4_1_FLASH, key: "none"})
