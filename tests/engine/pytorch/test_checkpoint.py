"""Loading parameters from checkpoints with other prefixes, tensor names and expert layouts."""

import re
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file

from dsd_core.errors import InvalidWeights
from dsd_engine.pytorch.model import resolve
from dsd_engine.pytorch.span import Span
from tests.engine.pytorch.conftest import Tiny, TreeSession, assert_same_scores

OpenSession = Callable[..., TreeSession]
Rename = Callable[[str], str]

SPELLINGS: list[tuple[str, Rename]] = [
    ("llama", lambda name: name.removeprefix("model.")),
    ("llama", lambda name: name if name == "lm_head.weight" else f"model.language_{name}"),
    ("llama", lambda name: f"language_model.{name}"),
    ("gpt_neox", lambda name: name.replace("lm_head", "embed_out")),
    (
        "mixtral",
        lambda name: (
            name.replace("block_sparse_moe", "mlp")
            .replace("w1", "gate_proj")
            .replace("w3", "up_proj")
            .replace("w2", "down_proj")
        ),
    ),
]


def resaved(tiny: Tiny, directory: Path, change: Callable[[dict[str, torch.Tensor]], dict[str, torch.Tensor]]) -> str:
    directory.joinpath("config.json").write_text((tiny.directory / "config.json").read_text())
    save_file(change(load_file(tiny.directory / "model.safetensors")), directory / "model.safetensors")
    return str(directory)


@pytest.mark.parametrize(("family", "rename"), SPELLINGS)
def test_checkpoints_with_alternative_tensor_names_give_the_same_logits(
    family: str,
    rename: Rename,
    saved_families: dict[str, Tiny],
    tmp_path: Path,
    open_session: OpenSession,
    tokens: list[int],
) -> None:
    tiny = saved_families[family]
    model = resaved(tiny, tmp_path, lambda tensors: {rename(name): tensor for name, tensor in tensors.items()})
    _, scores = open_session(resolve(model)).feed_run(tokens, None)
    assert_same_scores(scores, tiny.logits(tokens))


@pytest.mark.parametrize("family", ["mixtral", "qwen3_moe"])
def test_checkpoints_with_fused_experts_give_the_same_logits(
    family: str, saved_families: dict[str, Tiny], tmp_path: Path, open_session: OpenSession, tokens: list[int]
) -> None:
    tiny = saved_families[family]
    fused = {name: tensor.contiguous() for name, tensor in tiny.model.state_dict().items()}
    _, scores = open_session(resolve(resaved(tiny, tmp_path, lambda tensors: fused))).feed_run(tokens, None)
    assert_same_scores(scores, tiny.logits(tokens))


@pytest.mark.parametrize("family", ["mixtral", "qwen3_moe"])
def test_a_missing_expert_is_named(family: str, saved_families: dict[str, Tiny], tmp_path: Path) -> None:
    tiny = saved_families[family]
    [gone] = [
        name for name in tiny.source.tensors if "layers.1." in name and ("experts.3.w3" in name or "experts.3.up" in name)
    ]
    model = resaved(tiny, tmp_path, lambda tensors: {name: tensors[name] for name in tensors if name != gone})
    with pytest.raises(InvalidWeights, match=f"lacks the tensor {gone}"):
        Span.load(resolve(model), range(1, 2))


@pytest.mark.faults("core")
@pytest.mark.rotating
def test_any_missing_tensor_of_the_last_span_is_refused(tiny: Tiny) -> None:
    source = tiny.source
    kinds = {re.sub(r"experts\.\d", "", name): name for name in source.tensors if re.search(r"layers\.3\.|norm\.\w+$", name)}
    for gone in (name for name in kinds.values() if "layers.3." in name or "layers." not in name):
        lacking = replace(source, tensors={name: tensor for name, tensor in source.tensors.items() if name != gone})
        with pytest.raises(InvalidWeights, match="lacks the tensor"):
            Span.load(lacking, range(3, 4))


def test_a_checkpoint_without_its_last_expert_is_refused(saved_families: dict[str, Tiny]) -> None:
    source = saved_families["qwen3_moe"].source
    lacking = replace(source, tensors={name: tensor for name, tensor in source.tensors.items() if "experts.3." not in name})
    with pytest.raises(InvalidWeights, match=r"experts\.down_proj .* has the shape \[3, 32, 24\], but"):
        Span.load(lacking, range(1, 2))


def test_a_span_needs_only_the_files_of_its_own_tensors(make_tiny) -> None:
    source = make_tiny("llama", save={"max_shard_size": "1KB"}).source
    (source.repository.directory / source.files["lm_head.weight"]).unlink()
    assert source.runtime("cpu").is_at_hand(range(0, 3))
    assert not source.runtime("cpu").is_at_hand(range(3, 4))


def test_a_checkpoint_with_unrelated_tensors_is_refused(llama: Tiny, tmp_path: Path) -> None:
    model = resaved(llama, tmp_path, lambda tensors: {"weights": torch.ones(2)})
    with pytest.raises(InvalidWeights, match=r"has no tensor model\.embed_tokens\.weight"):
        Span.load(resolve(model), range(0, 1))
