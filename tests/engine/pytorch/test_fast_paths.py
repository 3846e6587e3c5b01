"""Fast paths leave the output unchanged, except for rounding in a norm."""

import pytest
import torch
from torch import nn
from transformers import Qwen3Config, Qwen3Model
from transformers.models.gemma3.modeling_gemma3 import Gemma3RMSNorm
from transformers.models.qwen3.modeling_qwen3 import Qwen3RMSNorm

from dsd_engine.pytorch import fast_paths
from tests.engine.pytorch.recorded_graphs import counted_calls

CPU = torch.device("cpu")


class Base(nn.Module):
    def __init__(self, norm: nn.Module) -> None:
        super().__init__()
        self.layers = nn.ModuleList([nn.Linear(2, 2), nn.Linear(2, 2)])
        self.norm = norm

    def forward(self, rows: torch.Tensor) -> torch.Tensor:
        return self.layers[1](self.layers[0](rows))


def random(norm: nn.Module) -> nn.Module:
    with torch.no_grad():
        norm.weight.normal_()
    return norm


def test_a_plain_rms_norm_is_replaced_by_an_equivalent_one() -> None:
    norm = random(Qwen3RMSNorm(48, 1e-6))
    rows = torch.randn(9, 48) * 7
    expected = norm(rows)
    base = Base(norm)
    fast_paths.apply_fast_paths(base, torch.float32, CPU)
    assert base.norm is not norm
    torch.testing.assert_close(base.norm(rows), expected, rtol=2e-6, atol=0.0)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_a_half_precision_norm_is_not_replaced_on_a_cpu(dtype: torch.dtype) -> None:
    norm = random(Qwen3RMSNorm(48, 1e-6)).to(dtype)
    base = Base(norm)
    fast_paths.apply_fast_paths(base, dtype, CPU)
    assert base.norm is norm


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float32])
@pytest.mark.parametrize("kind", [Qwen3RMSNorm, Gemma3RMSNorm])
def test_on_cuda_a_norm_becomes_one_operator(kind: type, dtype: torch.dtype, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fast_paths, "has_fused_norm", lambda device: True)
    plain, wider = (Base(random(kind(48, 1e-6)).to(dtype)) for _ in range(2))
    rows = (torch.randn(9, 48) * 7).to(dtype)
    expected, other = plain.norm(rows), wider.norm.double()
    for base in (plain, wider):
        fast_paths.apply_fast_paths(base, dtype, CPU)
    with torch.inference_mode(), counted_calls() as calls:
        found = plain.norm(rows)
    assert calls == {"rms_norm": 1}
    torch.testing.assert_close(found, expected, rtol=4 * torch.finfo(dtype).eps, atol=1e-4)
    assert wider.norm is other


def test_a_gemma_norm_is_not_replaced() -> None:
    norm = random(Gemma3RMSNorm(48, 1e-6))
    base = Base(norm)
    fast_paths.apply_fast_paths(base, torch.float32, CPU)
    assert base.norm is norm


def test_modules_that_bypass_hooks_keep_their_class_and_output() -> None:
    base = Base(nn.Identity())
    rows = torch.randn(3, 2)
    expected = base(rows)
    forward = fast_paths.apply_fast_paths(base, torch.float32, CPU)
    assert torch.equal(forward(rows), expected)
    assert isinstance(base.layers[0], nn.Linear)
    assert type(base.layers[0]).__name__ == "Linear"
    assert type(base.layers[0]) is type(base.layers[1])
    assert type(base.layers[0]).__call__ is nn.Linear.forward


def test_the_transformers_forward_gives_the_same_output() -> None:
    config = Qwen3Config(
        hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=1, num_key_value_heads=1, vocab_size=8
    )
    base = Qwen3Model(config).eval()
    tokens = torch.tensor([[1, 2, 3]])
    expected = base(input_ids=tokens).last_hidden_state
    forward = fast_paths.apply_fast_paths(base, torch.float32, CPU)
    torch.testing.assert_close(forward(input_ids=tokens).last_hidden_state, expected, rtol=1e-5, atol=1e-6)
