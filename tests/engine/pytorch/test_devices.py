"""The choice of device and dtype, with imitations of what PyTorch reports about GPUs."""

import pytest
import torch

from dsd_engine.model import host_memory
from dsd_engine.pytorch.devices import choose_device, choose_dtype

BF16, FP16, FP32 = torch.bfloat16, torch.float16, torch.float32
T4, RTX_3090 = (7, 5), (8, 6)


@pytest.mark.parametrize(
    ("capability", "family", "stored", "swarm", "expected"),
    [
        (RTX_3090, "llama", BF16, "", BF16),
        (RTX_3090, "llama", BF16, "float32", BF16),
        (RTX_3090, "llama", BF16, "float16", FP16),
        (RTX_3090, "llama", FP16, "bfloat16", BF16),
        (RTX_3090, "llama", FP32, "", FP32),
        (T4, "llama", BF16, "", FP16),
        (T4, "llama", BF16, "bfloat16", FP16),
        (T4, "gemma3_text", BF16, "", BF16),
    ],
)
def test_the_dtype_suits_the_gpu_the_model_and_the_swarm(make_tiny, monkeypatch, capability, family, stored, swarm, expected):
    source = make_tiny(family, dtype=stored).source
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda device: capability)
    assert choose_dtype("auto", torch.device("cuda"), source, swarm) == expected
    assert choose_dtype("bf16", torch.device("cuda"), source, swarm) == BF16


def test_auto_prefers_cuda_without_cudnn_attention_and_then_a_macs_gpu(monkeypatch):
    enabled = []
    monkeypatch.setattr(torch.backends.cuda, "enable_cudnn_sdp", enabled.append)
    monkeypatch.setattr(torch.backends.mps, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    assert (choose_device("auto").type, enabled) == ("mps", [])
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    assert (choose_device("auto").type, enabled) == ("cuda", [False])


@pytest.mark.parametrize(("free_on_host", "expected"), [(100, 12 - 4), (3, 3 + 1), (None, 12 - 4)])
def test_a_macs_gpu_gets_no_more_than_metals_limit_and_the_free_memory(monkeypatch, free_on_host, expected):
    for name, nbytes in {"recommended_max": 12, "driver_allocated": 5, "current_allocated": 4}.items():
        monkeypatch.setattr(torch.mps, f"{name}_memory", lambda nbytes=nbytes: nbytes)
    monkeypatch.setattr(host_memory, "_available_in_machine", lambda: free_on_host)
    monkeypatch.setattr(host_memory, "bytes_left", lambda *_: None)
    assert host_memory.available_bytes(torch.device("mps")) == expected


def test_a_gpu_is_sent_no_kernel_that_needs_a_compiler(monkeypatch):
    native = torch.backends.python_native
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    for language in native.all_dsls:
        getattr(native, language).enabled = True
    choose_device("auto")
    assert "triton" in native.all_dsls
    assert not any(getattr(native, language).enabled for language in native.all_dsls)
