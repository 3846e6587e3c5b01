"""Predicting a span's memory before it is loaded."""

import itertools

import pytest
import torch
from safetensors.torch import load_file, save_file

from dsd_engine.pytorch.model import ModelSource
from dsd_engine.pytorch.runtime import model_parts
from dsd_engine.pytorch.span import Span, choose_dtype
from tests.engine.pytorch.conftest import MakeTiny, Tiny


def assert_told(source: ModelSource) -> None:
    """For all spans, but for the last norm, which is a row or two among matrices."""
    size = model_parts(source, torch.float32).size(64)
    norm = 2 * source.hidden_size * torch.float32.itemsize
    for start, stop in itertools.combinations(range(source.num_layers + 1), 2):
        span = Span.load(source, range(start, stop), device="cpu")
        assert size.span_bytes(span.layers) == pytest.approx(span.weight_bytes + span.kv_bytes(64), abs=norm)


@pytest.mark.faults("core")
def test_the_predicted_size_matches_the_loaded_span(tiny: Tiny) -> None:
    assert_told(tiny.source)


def test_a_tied_head_is_counted_only_in_spans_without_the_embedding(make_tiny: MakeTiny) -> None:
    tiny = make_tiny("llama", tie_word_embeddings=True)
    assert_told(tiny.source)
    assert model_parts(tiny.source, torch.float32).cpu_ends.shared > 0


def test_attention_masks_in_a_checkpoint_affect_neither_size_nor_dtype(make_tiny: MakeTiny) -> None:
    """Pythia's checkpoints contain such masks."""
    tiny = make_tiny("gpt_neox", dtype=torch.float16)
    path = tiny.directory / "model.safetensors"
    masks = {f"gpt_neox.layers.{layer}.attention.bias": torch.ones(1, 1, 256, 256, dtype=torch.bool) for layer in range(4)}
    save_file(load_file(path) | masks, path)
    assert_told(tiny.source)
    assert choose_dtype("auto", torch.device("cuda"), tiny.source) == torch.float16


def test_half_the_precision_is_half_the_memory(llama: Tiny) -> None:
    whole, half = (model_parts(llama.source, dtype).size(64) for dtype in (torch.float32, torch.bfloat16))
    assert [2 * layer for layer in half.layers] == list(whole.layers)
