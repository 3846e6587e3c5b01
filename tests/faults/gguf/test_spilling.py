"""Real models on Mesa's software Vulkan driver with a small budget: whatever spills to the host, the logits stay the same."""

from functools import cache

import pytest

from dsd_engine.llama_cpp.native import library
from dsd_engine.loader.find import find_model
from dsd_engine.model.memory_options import MemoryOptions
from dsd_engine.model.output_error import TOLERANCE, relative_error
from dsd_node.cut_check import run_spans
from dsd_node.placement import serving_plan
from dsd_node.sizing import Sizing
from tests.faults.gguf.test_real_families import GRANITE
from tests.faults.software_gpu import driver_environment, vulkan_libraries

MIB = 1 << 20
DENSE, MIXTURE = "HuggingFaceTB/SmolLM2-135M-Instruct:F16", f"{GRANITE}:Q8_0"
TOY = "dsd-embedded:Q8_0"
F16_TOLERANCE = 0.02
"""With quantised weights, a CPU also quantises the activations, which explains ten times as much."""
F16_KV_CACHE = Sizing(options=MemoryOptions().with_kv_setting("f16"))
"""The KV cache type of the CPU's logits. On these budgets the planner would choose q8_0, which changes them."""


@pytest.fixture(scope="module")
def build(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("vulkan")
    for name, content in vulkan_libraries(request.config.cache).items():
        (folder / name).symlink_to(content) if isinstance(content, str) else (folder / name).write_bytes(content)
    return folder / "libllama.so"


@pytest.fixture(autouse=True)
def software_gpu(build, monkeypatch):
    for name, value in (driver_environment() | {library.VARIABLE: str(build)}).items():
        monkeypatch.setenv(name, value)


@pytest.fixture
def untimed(monkeypatch):
    """Timing a real model's layers takes the software driver a minute."""
    monkeypatch.setattr(serving_plan, "time_blank_layers", lambda runtime, memory, rows=1: None)


@pytest.fixture
def in_float32(monkeypatch):
    """Vulkan's float16 sums alone would move the dense model's logits by up to 0.08."""
    monkeypatch.setenv("GGML_VK_DISABLE_F16", "1")


@cache
def cpu_logits(name):
    model = find_model(name)
    return run_spans(model.runtime("cpu"), [range(model.shape.num_layers)])


class Recording:
    """A runtime that notes each loaded span's layout."""

    def __init__(self, runtime):
        self._runtime = runtime
        self.layouts = []

    def load(self, layers):
        span = self._runtime.load(layers)
        self.layouts.append(span.layout)
        return span


def layouts_with_the_cpus_logits(name, device, memory, border=None):
    plan = serving_plan.plan_serving(name, device, "auto", memory, (), sizing=F16_KV_CACHE)
    runtime, layers = Recording(plan.runtime), plan.all_layers
    error = relative_error(run_spans(runtime, [layers[:border], layers[border:]] if border else [layers]), cpu_logits(name))
    print(f"{[layout.describe() for layout in runtime.layouts]} differ from the CPU by {error:.3f}")
    assert error < (F16_TOLERANCE if name == DENSE else TOLERANCE)
    return runtime.layouts


def test_a_dense_model_with_feed_forward_weights_on_the_host(untimed, in_float32):
    [layout] = layouts_with_the_cpus_logits(DENSE, "vulkan,cpu", 350 * MIB)
    assert layout.device == "vulkan"
    assert (layout.cpu_layers, layout.host_ffn > 0) == (0, True)


def test_a_mixture_with_some_experts_on_the_host(untimed):
    [layout] = layouts_with_the_cpus_logits(MIXTURE, "vulkan,cpu", 1200 * MIB)
    assert layout.cpu_layers == 0
    assert 0 < layout.host_experts < 24


def test_both_stages_of_a_pipeline_spill(untimed, in_float32):
    layouts = layouts_with_the_cpus_logits(DENSE, "vulkan,cpu", 145 * MIB, border=15)
    assert all(layout.gpus and layout.host_layers for layout in layouts)


def test_a_load_that_runs_out_of_gpu_memory_ends_on_a_smaller_plan(untimed, monkeypatch, caplog):
    monkeypatch.setenv("GGML_VK_FORCE_MAX_BUFFER_SIZE", "4096")
    [layout] = layouts_with_the_cpus_logits(TOY, "auto", None)
    assert layout.device == "cpu"
    assert [line for line in caplog.messages if "trying a smaller plan: " not in line] == []
    assert "0:8 on cpu" in caplog.messages[-1]


def test_the_devices_are_timed_if_the_model_spills():
    machine = serving_plan.plan_serving(TOY, "vulkan,cpu", "auto", 24 * MIB, ()).runtime.machine
    assert machine.speeds["cpu"] > machine.speeds["vulkan"] > 0
