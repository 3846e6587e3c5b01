"""Device and host memory of large models, from their headers. `python -m benchmarks memory` compares with real use."""

import sys
from dataclasses import replace
from pathlib import Path

import pytest

from dsd_core.errors import InvalidSpan, UsageError
from dsd_core.planning.memory.hardware import Gpu, Hardware
from dsd_core.planning.memory.memory_plan import MemoryPlanner
from dsd_core.planning.memory.workload import Workload
from dsd_core.planning.partition.placement import OfferedResources, choose_span
from dsd_engine.llama_cpp.native.devices import GPU, Device
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.llama_cpp.source import find
from dsd_engine.model.memory_options import MemoryOptions
from dsd_engine.weights.gguf.cuts import Cutter
from dsd_engine.weights.gguf.recurrent import MAX_CHECKPOINTS
from dsd_engine.weights.gguf.span_file import SpanFile
from tests.engine.llama_cpp.tiny_models import PROCESSOR
from tests.engine.weights.gguf import real_sizes
from tests.engine.weights.gguf.small_model import write_model

MIB, GIB = 1 << 20, 1 << 30
Q8_0 = 8
CARD = Device("cuda", "", GPU, 0, 24 * GIB, 24 * GIB)


def runtime(path: Path, device: Device = PROCESSOR, *more: Device, **options: object) -> GgufRuntime:
    model = find(str(path))
    bound = GgufRuntime(device, model.shape, model.weights, model.cutter, further_gpus=more)
    return bound.with_memory(MemoryOptions(**options))


def cache_bytes(bound: GgufRuntime, tokens: int, sessions: int = 1) -> int:
    parts = bound.parts()
    return sum(parts.cache_bytes(layer, tokens * sessions, sessions) for layer in parts.layers)


def planner(bound: GgufRuntime, gpu_bytes: int, host_bytes: int) -> MemoryPlanner:
    hardware = Hardware(host_bytes, (Gpu("cuda", gpu_bytes),), spill_budget=0, experts_on_host=bound.options.cpu_moe)
    return MemoryPlanner(bound.parts(), hardware, Workload(4096, 1, 1, 4096))


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux releases the unused one")
def test_an_outer_span_holds_the_embedding_or_the_head_but_not_both(tmp_path: Path) -> None:
    size = runtime(real_sizes.llama_70b(tmp_path)).size(0)
    first, middle, last = (size.span_bytes(range(layer, layer + 1)) for layer in (0, 40, 79))
    assert (first - middle) // MIB == 821
    assert 821 < (last - middle) / MIB < 900


def test_a_tied_head_in_q8_0_is_a_second_copy_only_on_arm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    bound = runtime(write_model(tmp_path / "model.gguf", kind=Q8_0))
    tensors = {name: tensor for name, tensor in bound.cutter.tensors.items() if name != "output.weight"}
    tied = replace(bound, cutter=Cutter(bound.cutter.model, tensors))
    last = {}
    for processor in ("x86_64", "aarch64"):
        monkeypatch.setattr("platform.machine", lambda processor=processor: processor)
        last[processor] = tied.parts().cpu_ends.last
    assert last["aarch64"] - last["x86_64"] == tensors["token_embd.weight"].nbytes


def test_gpu_and_host_memory_are_counted_separately(tmp_path: Path) -> None:
    bound = runtime(real_sizes.llama_70b(tmp_path), CARD)
    size = bound.size(4096)
    assert size.span_bytes(range(10)) == size.span_bytes(range(10, 20)), "the embedding stays in host memory"
    first, second = (planner(bound, 6 * GIB, 2 * GIB).layout(span) for span in (range(10), range(10, 20)))
    assert (first.host_bytes - second.host_bytes) // MIB == 821
    assert second.host_bytes < 10 * second.tokens * 4096, "the host has no copy of the KV cache"
    assert not planner(bound, 6 * GIB, GIB // 2).fits(range(10))


def test_blas_is_planned_with_the_largest_matrix_of_a_layer_and_never_gets_the_head(tmp_path: Path) -> None:
    path, first = real_sizes.llama_70b(tmp_path), range(10)
    plain, blas = runtime(path), runtime(path, replace(PROCESSOR, uses_blas=True))
    assert blas.size(0).span_bytes(first) - plain.size(0).span_bytes(first) == 4 * 8192 * 28_672
    file = SpanFile(path, first, 80, 8192, 128_256, 4096, 0, 0, "", "l_out-9")
    described = [bound._footprint.describe(file, bound.cutter.cut(first)) for bound in (blas, blas.deterministic(), plain)]
    assert [each.max_blas_features for each in described] == [28_672, 0, 0]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux releases the unused head")
def test_a_hybrids_first_span_needs_no_logits_buffer(tmp_path: Path) -> None:
    size = runtime(real_sizes.qwen35_27b(tmp_path)).size(0)
    embedding = 5120 * 248_320 * 210 // 256
    assert size.span_bytes(range(4)) - size.span_bytes(range(4, 8)) == embedding


def test_gemma3_at_32k_takes_under_a_third_of_a_full_kv_cache(tmp_path: Path) -> None:
    path = real_sizes.gemma3_27b(tmp_path)
    full = cache_bytes(runtime(path, swa_full=True), 32_768)
    assert full == 62 * 32_768 * 8192
    assert cache_bytes(runtime(path), 32_768) == (10 * 32_768 + 52 * 5120) * 8192 < full / 3
    assert cache_bytes(runtime(path).deterministic(), 32_768) == full


def test_a_q8_0_kv_cache_is_17_32nds_the_size_of_f16(tmp_path: Path) -> None:
    path = real_sizes.llama_70b(tmp_path)
    assert 32 * cache_bytes(runtime(path, kv_cache_type="q8_0"), 4096) == 17 * cache_bytes(runtime(path), 4096)


def test_a_kv_cache_that_cannot_be_quantised_is_refused(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="head size that is a multiple of 32; leave --kv-cache-type out"):
        runtime(write_model(tmp_path / "small.gguf"), kv_cache_type="q8_0")
    with pytest.raises(UsageError, match="there is no KV cache type 'q3'; use f16 or q8_0"):
        MemoryOptions("q3")


@pytest.mark.faults("gguf")
def test_experts_in_host_memory_let_a_small_gpu_serve_a_moe_model(tmp_path: Path) -> None:
    path, whole = real_sizes.qwen3_30b_a3b(tmp_path), range(48)
    on_card, apart = runtime(path, CARD), runtime(path, CARD, cpu_moe=True)
    experts = 48 * 3 * 128 * 2048 * 768 * 144 // 256
    assert sum(on_card.size(4096).layers) - sum(apart.size(4096).layers) == experts
    with_experts, without = (apart.parts().host_bytes(4096, 1, experts_on_host=each) for each in (True, False))
    assert with_experts - without == experts
    assert len(choose_span(OfferedResources("a", planner(on_card, 4 * GIB, 32 * GIB), 1.0), [])) < 12
    assert choose_span(OfferedResources("a", planner(apart, 4 * GIB, 32 * GIB), 1.0), []) == whole
    assert len(choose_span(OfferedResources("a", planner(apart, 4 * GIB, 8 * GIB), 1.0), [])) <= 24
    assert runtime(path, cpu_moe=True).size(4096) == runtime(path).size(4096), "a CPU has only host memory"


def test_several_gpus_add_their_memory(tmp_path: Path) -> None:
    path = real_sizes.llama_70b(tmp_path)
    one, two = runtime(path, CARD), runtime(path, CARD, Device("cuda:1", "", GPU, 1, 24 * GIB, 24 * GIB))
    assert two.device == "cuda,cuda:1"
    assert one.size(4096).span_bytes(range(80)) > one.usable_bytes()
    assert two.size(4096).span_bytes(range(80)) <= two.usable_bytes()


def test_a_hybrid_needs_recurrent_state_per_session_and_kv_cache_only_in_attention_layers(tmp_path: Path) -> None:
    bound = runtime(real_sizes.qwen35_27b(tmp_path))
    state = sum(bound.cutter.state_bytes)
    assert round(state / MIB, 1) == 149.6
    assert cache_bytes(bound, 1000, sessions=3) == 3 * (8 * state + 1000 * 64 * 1024)


def test_a_gpus_plan_has_a_hybrids_checkpoints_in_host_memory(tmp_path: Path) -> None:
    bound = runtime(real_sizes.qwen35_27b(tmp_path), CARD)
    state, parts = sum(bound.cutter.state_bytes), bound.parts()
    assert cache_bytes(bound, 1000) == 6 * state + 1000 * 64 * 1024
    without = replace(parts, layers=tuple(replace(layer, host_session_bytes=0) for layer in parts.layers))
    hardware, workload = Hardware(32 * GIB, (Gpu("cuda", 24 * GIB),)), Workload(4096, 2, 2, 4096)
    planned, bare = (MemoryPlanner(each, hardware, workload).layout(range(64)) for each in (parts, without))
    assert planned.host_bytes - bare.host_bytes == planned.sessions * MAX_CHECKPOINTS * state > 0


def test_a_cut_without_an_attention_layer_is_refused(tmp_path: Path) -> None:
    bound = runtime(real_sizes.qwen35_27b(tmp_path))
    with pytest.raises(InvalidSpan, match=r"^layers 4:7 of a qwen35 model have no attention layer .*; cut it at 4 to 62$"):
        bound.load(range(4, 7))
    with pytest.raises(InvalidSpan, match="have no recurrent layer"):
        bound.load(range(7, 8))
    assert range(4, 7) in bound.size(4096).refused
