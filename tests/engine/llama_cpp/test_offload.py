"""How a span is divided between GPUs, and how much memory is left for its KV cache."""

import ctypes as C
import re
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from dsd_core.errors import OutOfCapacity
from dsd_core.planning.memory.layout import GpuShare, MemoryLayout
from dsd_engine.llama_cpp.native.devices import CPU, GPU, INTEGRATED, Device, choose_all
from dsd_engine.llama_cpp.planning import offload
from dsd_engine.llama_cpp.planning.offload import Offload, split_layers
from dsd_engine.llama_cpp.worker.tensor_placement import BUFFER_TYPE_POINTERS, TensorPlacement
from dsd_engine.model import host_memory
from dsd_engine.model.memory_options import MemoryOptions
from dsd_engine.weights.gguf.span_file import SpanFile

HOST_BYTES = 10_000
FILE = SpanFile(Path(), range(6), 6, 1, 1, 1, 1, 600, "", "", layer_weight_bytes=(100,) * 6, layer_cache_bytes=(1,) * 6)


def device(name: str, free: int, kind: int = GPU) -> Device:
    return Device(name, "", kind, 0, free, free)


@pytest.fixture(autouse=True)
def host(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(offload, "available_bytes", lambda: HOST_BYTES)


def test_auto_is_the_gpu_with_most_free_memory_and_all_is_every_gpu_of_one_backend() -> None:
    devices = [device("cuda", 5), device("cuda:1", 9), device("vulkan", 9), device("cpu", 99, CPU)]
    assert choose_all(devices, "auto") == [devices[1]]
    assert choose_all(devices, "all") == devices[:2]
    assert choose_all(devices, "cuda:1, CUDA:0") == devices[1::-1]
    assert choose_all(devices[3:], "all") == devices[3:]
    assert choose_all(devices, "cuda,cpu") == devices[:1]


def test_layers_are_split_by_free_memory() -> None:
    assert split_layers([1] * 6, [20, 10]) == [range(4), range(4, 6)]
    assert split_layers([1, 1, 1, 3], [10, 10]) == [range(3), range(3, 4)]
    assert list(map(len, split_layers([5] * 4, [100, 1, 100]))) == [2, 0, 2]


@pytest.mark.parametrize(("free", "expected"), [((400, 200), "000011"), ((100, 300, 200), "011122"), ((500, 100), "000001")])
def test_llama_cpp_puts_each_layer_where_it_was_planned(free: tuple[int, ...], expected: str) -> None:
    devices = [device(f"cuda:{number}", nbytes) for number, nbytes in enumerate(free)]
    shares = np.cumsum(Offload(FILE, devices, MemoryOptions()).request()["tensor_split"])
    places = np.searchsorted(shares / shares[-1], np.arange(7) / 7, side="right")  # llama.cpp's rule; the LM head comes last
    assert "".join(map(str, places)) == expected + expected[-1]


@pytest.mark.parametrize(("free", "split"), [((500, 500), [1.5, 9.5]), ((900, 300), [11.0]), ((200, 900), [0.5, 10.5])])
def test_a_loop_stays_on_one_gpu_without_a_memory_plan(free: tuple[int, ...], split: list[float]) -> None:
    looped = replace(FILE, repeated_layers=4, inseparable_layers=4)
    devices = [device(f"cuda:{number}", nbytes) for number, nbytes in enumerate(free)]
    assert Offload(looped, devices, MemoryOptions()).request()["tensor_split"] == split


def test_weights_that_do_not_fit_a_gpu_are_refused() -> None:
    with pytest.raises(OutOfCapacity, match="layers 0:6 need 600 bytes on cuda and 599 are free; serve fewer layers"):
        Offload(FILE, [device("cuda", 599)], MemoryOptions())


def test_the_kv_cache_may_fill_a_gpu_because_a_resize_copies_through_the_host() -> None:
    place = Offload(FILE, [device("cuda", 5000)], MemoryOptions())
    place.update([4000])
    assert place.max_cache_bytes(allocated=400) == 3960, "a tenth is left for the attention masks"
    assert place.fits(3900, allocated=400, copied=400)
    assert not place.fits(4400, allocated=400, copied=400)
    place.update([9 * HOST_BYTES])
    assert place.max_cache_bytes(allocated=0) == HOST_BYTES
    assert not place.fits(3 * HOST_BYTES, allocated=2 * HOST_BYTES, copied=2 * HOST_BYTES)


def test_a_kv_cache_that_is_allocated_while_empty_needs_no_host_memory_for_a_copy() -> None:
    card, shared = (Offload(FILE, [device("vulkan", 10**6, kind)], MemoryOptions()) for kind in (GPU, INTEGRATED))
    assert card.max_cache_bytes(allocated=0, uncopied=5 * HOST_BYTES) == 5 * HOST_BYTES
    assert card.max_cache_bytes(allocated=0, uncopied=10**7) == 900_000
    assert shared.max_cache_bytes(allocated=0, uncopied=5 * HOST_BYTES) == HOST_BYTES


@pytest.mark.parametrize("shared", [device("vulkan", 10**6, INTEGRATED), device("cpu", 0, CPU)])
def test_a_device_in_host_memory_leaves_half_of_it_for_the_copy(shared: Device) -> None:
    place = Offload(FILE, [shared], MemoryOptions())
    place.update([] if shared.kind == CPU else [10**6])
    assert place.max_cache_bytes(allocated=0) == HOST_BYTES // 2


def test_the_first_gpu_to_fill_up_limits_the_kv_cache() -> None:
    place = Offload(FILE, [device("cuda", 1000), device("cuda:1", 1000)], MemoryOptions())
    place.update([700, 100])
    assert place.max_cache_bytes(allocated=0) == 180


def test_metal_is_limited_by_its_working_set_alone() -> None:
    place = Offload(FILE, [device("metal", 10**6)], MemoryOptions())
    place.update([10**6])
    assert place.max_cache_bytes(allocated=0) == 900_000


def test_the_host_is_charged_only_beyond_an_integrated_gpus_dedicated_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_memory, "total_bytes", lambda: 2 * HOST_BYTES)
    large = replace(FILE, weight_bytes=60_000, layer_weight_bytes=(10_000,) * 6)
    place = Offload(large, [device("vulkan", 10 * HOST_BYTES, INTEGRATED)], MemoryOptions())
    place.update([4 * HOST_BYTES])
    assert place.max_cache_bytes(allocated=0) == HOST_BYTES, "only the copy takes host memory"
    with pytest.raises(OutOfCapacity, match="need 20000 bytes and 10000 are free"):
        Offload(large, [device("vulkan", 6 * HOST_BYTES, INTEGRATED)], MemoryOptions())


@pytest.mark.parametrize("mtp_layers", [0, 1])
def test_llama_cpp_leaves_the_first_layers_of_a_layout_on_the_cpu(mtp_layers: int) -> None:
    layout = MemoryLayout(range(6), (GpuShare("cuda", 3, 0), GpuShare("cuda:1", 1, 0)), 2, 6, 512, 0, 0, 6.0, spills=True)
    file, devices = replace(FILE, stored_layers=6 + mtp_layers), [device("cuda", 1000), device("cuda:1", 1000)]
    request = Offload(file, devices, MemoryOptions(layout=layout)).request()
    shares, count = np.cumsum(request["tensor_split"]), request["gpu_layers"]
    places = np.searchsorted(shares / shares[-1], np.arange(count) / count, side="right")
    assert "".join(map(str, places)).rjust(7 + mtp_layers, "c") == "cc00011" + "1" * mtp_layers
    assert (request["host_experts"], request["cpu_moe"]) == (6, True)


@pytest.mark.parametrize(("name", "pinned"), [("vulkan", 3), ("cuda", 6)])
def test_vulkan_pins_at_most_two_fifths_of_host_memory(name: str, pinned: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(offload, "total_bytes", lambda: 8000)
    layout = MemoryLayout(range(6), (GpuShare(name, 2, 0),), 4, 6, 512, 0, 0, 6.0, spills=True)
    request = Offload(replace(FILE, host_weight_bytes=6000), [device(name, 1000)], MemoryOptions(layout=layout)).request()
    pinning = (C.c_void_p * BUFFER_TYPE_POINTERS)()
    calls = SimpleNamespace(declare=lambda _: None, ggml_backend_cpu_buffer_type=lambda: C.addressof(pinning))
    overrides = TensorPlacement(calls, [], request)._overrides()

    def is_plain(tensor: str) -> bool:
        first = next((each for each in overrides if re.search(each.pattern, tensor.encode())), None)
        return first is not None and first.buft != calls.ggml_backend_cpu_buffer_type()

    assert [is_plain(f"blk.{layer}.ffn_up_exps.weight") for layer in range(6)] == [layer >= pinned for layer in range(6)]
    assert [is_plain(f"blk.{layer}.attn_q.weight") for layer in range(6)] == [pinned <= layer < 4 for layer in range(6)]
