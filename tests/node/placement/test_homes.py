"""Real homes with described devices, and what the memory planner makes of them. Only the headers of the models exist."""

from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from dsd_core.errors import OutOfCapacity
from dsd_core.planning.memory.layout import MemoryLayout
from dsd_core.planning.memory.objective import AGENT_CONTEXT, TARGET_CONTEXT
from dsd_engine.llama_cpp.native.devices import CPU, GPU, INTEGRATED, Device
from dsd_engine.llama_cpp.planning.machine import MachineMemory
from dsd_engine.llama_cpp.planning.offload import Offload
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.llama_cpp.source import find
from dsd_engine.loader import memory_planning
from dsd_engine.loader.siblings import DrafterSize
from dsd_engine.model.memory_options import MemoryOptions
from dsd_node.limits.kv_budget import KvBudget
from dsd_node.placement import blank_timing, serving_plan
from dsd_node.placement.serving_plan import ServingPlan, plan_runtime
from dsd_node.sizing import Sizing
from tests.engine.weights.gguf.real_sizes import gemma3_27b, qwen3_30b_a3b, qwen35_27b
from tests.node.placement.home_models import gpt_oss_120b, llama_70b, qwen3_8b, with_lookup_table

GIB = 1 << 30
Card = tuple[str, float, float]
"""A `--device` name, the free GiB, and the GB of weights that it reads per second."""


def pc(host: float, *cards: Card, cpu: float = 40, kind: int = GPU, dedicated: float = 0) -> MachineMemory:
    """Describe a machine with `host` GiB of available memory."""
    gpus = [Device(name, name, kind, index, int(free * GIB), int(free * GIB)) for index, (name, free, _) in enumerate(cards)]
    speeds = {name: 1e9 * speed for name, _, speed in cards} | {"cpu": 1e9 * cpu}
    devices = (*gpus, Device("cpu", "", CPU, len(gpus), 0, 0))
    return MachineMemory("auto", devices, int(host * GIB), {gpu.name: int(dedicated * GIB) for gpu in gpus}, speeds)


def plan_of(path: Path, machine: MachineMemory, sizing: Sizing | None = None) -> ServingPlan:
    model, sizing = find(str(path)), sizing or Sizing()
    runtime = GgufRuntime(machine.cpu, model.shape, model.weights, model.cutter, machine=machine).with_memory(sizing.options)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(memory_planning, "with_speeds", lambda planned, timer: planned.machine)
        return plan_runtime(model, runtime, sizing)


@dataclass(frozen=True)
class Home:
    model: Callable[[Path], Path]
    machine: MachineMemory
    device: str
    """The devices that get layers."""
    spill: str = ""
    """The weights that go to the host: nothing, "experts", "feed-forward weights" or "layers"."""
    context: int = 4096
    """The least that a request may use."""


CARD_8, CARD_12, CARD_24 = ("cuda", 7.2, 220), ("cuda", 11.2, 300), ("cuda", 23.2, 800)
SECOND_24 = ("cuda:1", 23.6, 800)
GAMING_PC = pc(60, CARD_12)
WITH_F16 = Sizing(options=MemoryOptions("f16"))
STRIX_HALO = pc(28, ("vulkan", 111, 215), cpu=100, kind=INTEGRATED, dedicated=96)
HOMES = {
    "Qwen3-8B, 8 GB card": Home(qwen3_8b, pc(12, CARD_8), "cuda", context=8192),
    "Qwen3-8B, 12 GB card": Home(qwen3_8b, pc(28, CARD_12), "cuda", context=TARGET_CONTEXT),
    "Qwen3-8B, 4 GB card": Home(qwen3_8b, pc(12, ("cuda", 3.5, 110)), "cuda", "layers"),
    "Qwen3-8B, 16 GB Mac with 8 GiB available": Home(qwen3_8b, pc(8, ("metal", 10.6, 90)), "metal", context=16_384),
    "Qwen3-8B, laptop with slow graphics": Home(qwen3_8b, pc(12, ("vulkan", 8, 25), kind=INTEGRATED), "cpu", context=8192),
    "Qwen3-8B, laptop with fast graphics": Home(qwen3_8b, pc(26, ("vulkan", 16, 75), kind=INTEGRATED), "vulkan", "", 32_768),
    "Llama 70B, 64 GB Mac": Home(llama_70b, pc(45, ("metal", 48, 330)), "metal", context=16_384),
    "Llama 70B, two 24 GB cards": Home(llama_70b, pc(28, CARD_24, SECOND_24), "cuda:1,cuda", context=8192),
    "Llama 70B, 24 GB card and 32 GB": Home(llama_70b, pc(28, CARD_24), "cuda", "feed-forward weights"),
    "Llama 70B, 64 GB and no GPU": Home(llama_70b, pc(60), "cpu", context=16_384),
    "Llama 70B, Strix Halo": Home(llama_70b, STRIX_HALO, "vulkan", context=TARGET_CONTEXT),
    "Qwen3-30B-A3B, 12 GB card and 64 GB": Home(qwen3_30b_a3b, GAMING_PC, "cuda", "experts", TARGET_CONTEXT),
    "Qwen3-30B-A3B, 8 GB card and 16 GB": Home(qwen3_30b_a3b, pc(14, CARD_8), "cuda", "experts"),
    "Qwen3-30B-A3B, a full card": Home(qwen3_30b_a3b, pc(60, ("cuda", 0.3, 300)), "cpu", "layers", TARGET_CONTEXT),
    "Gemma 3 27B, a fast and a slow card": Home(gemma3_27b, pc(28, ("cuda", 7.5, 200), ("cuda:1", 15, 600)), "cuda:1,cuda"),
    "Qwen3.5-27B, 24 GB card and a slow one": Home(qwen35_27b, pc(28, CARD_24, ("cuda:1", 5.8, 150)), "cuda", "", 32_768),
    "gpt-oss-120B, 12 GB card and 64 GB": Home(gpt_oss_120b, GAMING_PC, "cuda", "experts", TARGET_CONTEXT),
    "gpt-oss-120B, two 24 GB cards and 32 GB": Home(gpt_oss_120b, pc(28, CARD_24, SECOND_24), "cuda:1,cuda", "experts", 16_384),
    "gpt-oss-120B, Strix Halo": Home(gpt_oss_120b, STRIX_HALO, "vulkan", context=131_072),
}


@pytest.mark.sampled("sessions")
@pytest.mark.parametrize("home", HOMES.values(), ids=list(HOMES))
def test_a_home_serves_the_whole_model_and_spills_only_what_it_must(home: Home, tmp_path: Path) -> None:
    plan = plan_of(home.model(tmp_path), home.machine)
    layout, hardware = plan.planner.layout(plan.all_layers), plan.planner.hardware
    assert layout.device == home.device
    spilled = "layers" if layout.cpu_layers else "feed-forward weights" if layout.host_ffn else "experts"
    assert spilled * layout.spills == home.spill
    assert plan.planner.context_tokens(layout) >= home.context
    assert layout.cpu_layers + sum(gpu.layers for gpu in layout.gpus) == len(plan.all_layers)
    budgets = {gpu.name: gpu.budget for gpu in hardware.gpus}
    assert all(gpu.nbytes <= budgets[gpu.name] for gpu in layout.gpus)
    assert layout.host_bytes <= hardware.host_budget
    if home.spill and layout.gpus:
        assert sum(gpu.nbytes for gpu in layout.gpus) > 0.85 * sum(budgets.values()), "no GPU is left idle"


def llama_cpp_needs(path: Path) -> int:
    """Return the file, a KV cache of 4,096 tokens, and the logits of 512 rows, which dominate llama.cpp's compute buffer."""
    model = find(str(path))
    cache = sum(model.cutter.position_bytes) * 4096 + sum(model.cutter.state_bytes)
    return path.stat().st_size + cache + 4 * 512 * model.shape.vocab_size


def llama_cpp_has(machine: MachineMemory) -> int:
    """Return what `common/fit.cpp` may fill: all GPUs but for 1 GiB each, and then the host. Unified memory counts once."""
    gpus = [device for device in machine.devices if device.kind != CPU]
    on_gpus = sum(max(0, gpu.free_bytes - GIB) for gpu in gpus)
    if any(gpu.shares_host_memory for gpu in gpus):
        return max(on_gpus * (gpus[0].backend == "metal"), sum(machine.dedicated.values()) + machine.host_free - GIB)
    return on_gpus + machine.host_free - GIB


@pytest.mark.sampled("sessions")
@pytest.mark.parametrize("model", [qwen3_8b, qwen3_30b_a3b, gemma3_27b, qwen35_27b, llama_70b, gpt_oss_120b])
def test_every_home_serves_every_model_that_llama_cpp_would_fit(model: Callable[[Path], Path], tmp_path: Path) -> None:
    path = model(tmp_path)
    needs, plan = llama_cpp_needs(path), plan_of(path, GAMING_PC, WITH_F16)
    for name, home in HOMES.items():
        planner = plan.runtime.planned(home.machine, plan.runtime.workload).planner()
        assert planner.fits(plan.all_layers) == (needs <= llama_cpp_has(home.machine)), name


def test_two_gaming_pcs_spill_less_of_gpt_oss_120b_than_one_and_keep_an_agents_context(tmp_path: Path) -> None:
    plan = plan_of(gpt_oss_120b(tmp_path), GAMING_PC)
    whole, *halves = (plan.planner.layout(span) for span in (range(36), range(18), range(18, 36)))
    assert sum(half.relative_time for half in halves) < 0.95 * whole.relative_time
    for layout in halves:
        assert (layout.cpu_layers, layout.pass_rows) == (0, 2048)
        assert 0 < layout.host_experts < 18
        assert plan.planner.context_tokens(layout) >= AGENT_CONTEXT


def test_spare_sessions_are_given_up_before_layers_unless_the_user_names_them(tmp_path: Path) -> None:
    path, machine, whole = qwen3_8b(tmp_path), pc(12, CARD_8), range(36)
    automatic, named = (plan_of(path, machine, replace(WITH_F16, min_sessions=count)) for count in (1, 4))
    assert not automatic.planner.fits_fully(whole)
    assert not automatic.estimate(whole).spills
    assert named.estimate(whole).spills
    assert named.planner.layout(whole).tokens >= 4 * 4096


def test_a_named_context_length_is_kept_although_layers_spill_for_it(tmp_path: Path) -> None:
    estimate = plan_of(qwen3_8b(tmp_path), pc(28, CARD_8), Sizing(context_length=30_000)).estimate(range(36))
    assert estimate.spills
    assert estimate.context >= 30_000


@pytest.mark.parametrize("sessions", [1, 4])
def test_a_named_context_length_is_reached_with_any_number_of_sessions(sessions: int, tmp_path: Path) -> None:
    plan = plan_of(llama_70b(tmp_path), pc(28, CARD_24), Sizing(context_length=32_768, sessions=sessions))
    assert plan.estimate(range(40)).context >= 32_768


@pytest.mark.parametrize("speedup", [1.2, 2, 5])
def test_a_second_faster_card_does_not_shorten_the_context(speedup: float, tmp_path: Path) -> None:
    path, large, small = qwen3_8b(tmp_path), ("cuda", 23, 400), ("cuda:1", 6, 400 * speedup)
    alone, both = (plan_of(path, pc(28, *cards)).estimate(range(36)) for cards in ([large], [large, small]))
    assert (alone.context, both.spills) == (40_960, False)
    assert both.context >= (40_960 if speedup == 2 else TARGET_CONTEXT)
    assert both.relative_time / speedup < alone.relative_time


@pytest.mark.parametrize(
    ("wanted", "memory", "device"),
    [
        ("cuda", None, None),
        ("all", None, None),
        ("auto", 8, None),
        ("auto", 20, "cuda"),
        ("cuda,cpu", None, "cuda"),
        ("cuda,cpu", 4, "cuda"),
        ("cpu", None, "cpu"),
        ("cpu", 8, None),
    ],
)
def test_device_and_memory_flags_bound_what_is_used(wanted: str, memory: int | None, device: str, tmp_path: Path) -> None:
    options = MemoryOptions(budget=memory and memory * GIB)
    plan = plan_of(qwen3_30b_a3b(tmp_path), replace(GAMING_PC, wanted=wanted), Sizing(options=options))
    layout = plan.planner.layout(range(48))
    assert (layout and layout.device) == device
    if layout and memory:
        assert sum(gpu.nbytes for gpu in layout.gpus) <= memory * GIB


def test_named_gpus_share_a_model_that_the_faster_one_would_hold(tmp_path: Path) -> None:
    path, machine = qwen3_8b(tmp_path), pc(60, CARD_24, ("cuda:1", 11.2, 300))
    automatic, named = (plan_of(path, replace(machine, wanted=wanted)).planner.layout(range(36)) for wanted in ("auto", "all"))
    assert [gpu.layers for gpu in automatic.gpus] == [36]
    assert [gpu.layers for gpu in named.gpus] == [25, 11]


@pytest.mark.parametrize(
    ("gpu_seconds", "prefill_seconds", "device"),
    [(0.5, 1.0, "vulkan"), (0.99, 0.9, "cpu"), (None, 0.2, "cpu"), (1.1, 0.2, "vulkan"), (1.5, 0.2, "cpu")],
)
def test_an_integrated_gpu_is_used_only_if_it_measures_faster(
    gpu_seconds: float | None, prefill_seconds: float, device: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def timer(runtime: GgufRuntime, memory: int, rows: int) -> tuple[range, float] | None:
        seconds = 1.0 if runtime.device == "cpu" else gpu_seconds if rows == 1 else prefill_seconds
        return seconds and (range(2, 4), seconds)

    monkeypatch.setattr(serving_plan, "time_blank_layers", timer)
    machine, model = replace(pc(26, ("vulkan", 16, 0), kind=INTEGRATED), speeds={}), find(str(qwen3_8b(tmp_path)))
    plan = plan_runtime(model, GgufRuntime(machine.cpu, model.shape, model.weights, model.cutter, machine=machine), Sizing())
    assert (plan.runtime.device, plan.planner.layout(range(36)).device) == (device, device)


@pytest.mark.parametrize("model", [qwen3_30b_a3b, gpt_oss_120b])
def test_a_gpus_speed_test_does_not_count_idle_experts(model: Callable[[Path], Path], tmp_path: Path) -> None:
    runtime = plan_of(model(tmp_path), STRIX_HALO).runtime
    parts, span = runtime.parts(), blank_timing._layers_to_time(runtime, 100 * GIB)
    layers = parts.layers[span.start : span.stop]
    assert sum(layer.weights + layer.experts * parts.active_share for layer in layers) > 256 << 20
    assert sum(layer.weights + layer.experts for layer in layers) <= blank_timing.MAX_TEST_BYTES


def test_the_kv_budget_keeps_the_planned_context_if_the_memory_is_there(tmp_path: Path) -> None:
    plan = plan_of(qwen3_8b(tmp_path), pc(28, CARD_12))
    layout, token_bytes = plan.planner.layout(range(36)), 36 * 4096

    def budget(free: int) -> int:
        span = SimpleNamespace(layout=layout, kv_bytes=lambda tokens: tokens * token_bytes, free_bytes=lambda: free)
        return plan.kv_budget(span, int(0.8 * free), None)

    planned = layout.tokens * token_bytes
    assert KvBudget(budget(planned + GIB // 2), 0.25).max_reservation(stranger=False) >= TARGET_CONTEXT * token_bytes
    assert budget(planned // 2) == planned // 2


def test_a_load_that_runs_out_of_memory_is_retried_with_ever_smaller_layouts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    tried: list[MemoryLayout] = []

    def load(runtime: GgufRuntime, layers: range, progress: None) -> SimpleNamespace:
        tried.append(layout := runtime.options.layout)
        if layout.host_experts < 48:
            raise OutOfCapacity("llama.cpp cannot load it (cudaMalloc failed: out of memory)", "close other programs")
        return SimpleNamespace(layout=layout)

    monkeypatch.setattr(GgufRuntime, "_load", load)
    monkeypatch.setattr(MachineMemory, "probe", lambda wanted: GAMING_PC)
    loaded = plan_of(qwen3_30b_a3b(tmp_path), GAMING_PC).runtime.load(range(48)).layout
    experts = [layout.host_experts for layout in tried]
    assert experts == sorted(set(experts))
    assert len(caplog.messages) == len(tried) - 1 > 1
    assert f"out of memory); trying a smaller plan: {loaded.describe()}, passes of" in caplog.messages[-1]


def test_a_span_is_laid_out_for_the_memory_that_a_game_has_left(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(GgufRuntime, "_load", lambda runtime, layers, progress: SimpleNamespace(layout=runtime.options.layout))
    monkeypatch.setattr(MachineMemory, "probe", lambda wanted: pc(60, ("cuda", 4, 300)))
    plan = plan_of(qwen3_8b(tmp_path), GAMING_PC)
    assert (plan.planner.layout(range(36)).spills, plan.runtime.load(range(36)).layout.spills) == (False, True)


def test_cpu_moe_keeps_all_experts_on_the_host_although_they_would_fit(tmp_path: Path) -> None:
    plan = plan_of(qwen3_30b_a3b(tmp_path), pc(60, CARD_24), Sizing(options=MemoryOptions(cpu_moe=True)))
    layout = plan.planner.layout(range(48))
    assert (layout.host_experts, layout.cpu_layers, layout.relative_time, layout.pass_rows) == (48, 0, 48, 4096)


def test_headroom_is_bounded_in_gib() -> None:
    hardware = pc(500, ("cuda", 96, 1500)).hardware()
    assert (hardware.gpus[0].budget, hardware.host_budget) == (95 * GIB, 499 * GIB)


def test_unified_memory_and_a_reserved_share_count_once() -> None:
    assert pc(40, ("metal", 48, 300)).hardware().total_bytes == 47 * GIB
    assert pc(26, ("vulkan", 16, 75), kind=INTEGRATED).hardware().total_bytes == 25 * GIB
    assert STRIX_HALO.hardware().total_bytes == (96 + 27) * GIB


@pytest.mark.parametrize(("free", "factor"), [(23.2, 4), (11.2, 1), (7.2, 1), (6.4, 0)])
def test_a_drafter_gets_its_memory_before_the_kv_cache_but_not_at_the_cost_of_cpu_layers(
    free: float, factor: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(serving_plan, "drafter_size", lambda model, choice: DrafterSize(memory=700 << 20))
    plan = plan_of(qwen3_8b(tmp_path), pc(28, ("cuda", free, 300)), Sizing(drafter="auto"))
    layout = plan.planner.layout(range(36))
    assert layout.reserved_bytes == (700 << 20) * factor
    assert layout.gpus[0].nbytes + layout.reserved_bytes <= plan.planner.hardware.gpus[0].budget


@pytest.mark.parametrize(("free", "total"), [(0, 0), (2**64 - 4096, 8 * GIB), (2**60, 2**60)])
def test_a_gpu_that_reports_nonsense_is_left_out_with_one_line(
    free: int, total: int, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    card, cpu = GAMING_PC.devices
    machine = replace(GAMING_PC, devices=(replace(card, free_bytes=free, total_bytes=total), cpu))
    path = qwen3_8b(tmp_path)
    assert [plan_of(path, machine).planner.layout(range(36)).device for _ in range(2)] == ["cpu", "cpu"]
    advice = "it is not used; update its driver, or name it with --device"
    assert caplog.messages == [f"cuda reports {free} of {total} bytes free, which cannot be; {advice}"]


@pytest.mark.parametrize(("architecture", "rows", "is_resident"), [("gemma4", 3 << 20, False), ("gemma4", 1 << 18, True)])
def test_a_large_lookup_table_stays_on_the_disk(architecture: str, rows: int, is_resident: bool, tmp_path: Path) -> None:
    path, table = with_lookup_table(tmp_path, architecture, rows), 8704 * rows
    plan = plan_of(path, pc(8, CARD_8))
    assert (plan.planner.layout(range(4)).host_bytes > table) == is_resident
    file, _ = plan.runtime.span_file(range(4))
    assert (file.lazy_bytes, file.host_weight_bytes > table) == (table * (not is_resident), is_resident)
    assert Offload(file, plan.runtime.machine.gpus, MemoryOptions()).request()["lazy"] != is_resident
