"""On a GPU, a stage's graph keeps flash attention, fits its planned buffer, and ends at the span's exit."""

import re
from contextlib import closing
from dataclasses import replace
from itertools import combinations

import numpy as np
import psutil
import pytest

from dsd_core.planning.memory.layout import GpuShare, MemoryLayout
from dsd_engine.llama_cpp.source import find
from dsd_engine.model.interface import Taps, compute_alone
from dsd_engine.weights.gguf.families import FAMILIES
from dsd_node.stage.synthetic_pass import time_synthetic_pass
from testbed.emulation.virtual_gpu.card import CardSpec
from testbed.emulation.virtual_gpu.machine import MachineSpec, pc
from tests.engine.llama_cpp.heads.tiny_heads import chain_rows
from tests.engine.weights.gguf import tiny_models
from tests.virtual_gpu import span_on

pytestmark = pytest.mark.rotating

COMPUTING = MachineSpec((CardSpec(4, computes=True),))
TEXT = list(range(10, 50))
WITHOUT_FLASH_ATTENTION = """
from dsd_engine.llama_cpp.native.layouts import Tensor
from dsd_engine.llama_cpp.worker import blas, context, graph_runner

def create_context(calls, model, params, create=context.create_context):
    gpu = graph_runner.known_devices(calls)[-1]
    supports = blas.SupportsOp(lambda _, node: calls.ggml_op_name(Tensor.from_address(node).op) != b"FLASH_ATTN_EXT")
    with graph_runner.replaced(gpu, blas.SUPPORTS_OP, supports):
        return create(calls, model, params)

context.create_context = create_context
"""


@pytest.fixture(autouse=True)
def many_threads(monkeypatch):
    """llama.cpp starts its threads when it first wakes them, so a worker with fewer has never done so."""
    monkeypatch.setenv("OMP_NUM_THREADS", "6")
    monkeypatch.setenv("OMP_WAIT_POLICY", "passive")
    monkeypatch.setenv("OPENBLAS_NUM_THREADS", "1")


def has_woken_threads(span):
    return psutil.Process(span.context.worker.pid).num_threads() >= 6


def hidden_states(span, hidden=None, taps=None):
    """Compute an inner chunk of a prompt. At a prompt's end, a hybrid would also download a checkpoint."""
    with closing(span.reserve(len(TEXT))) as kv_cache:
        return compute_alone(span, replace(chain_rows(kv_cache, TEXT, taps, hidden), asked=())).hidden


def assert_close(found, expected):
    values, reference = (np.frombuffer(states.data, np.float32) for states in (found, expected))
    np.testing.assert_allclose(values, reference, atol=1e-3 * abs(reference).max())


def beside_cpu_layers(source, layers, cpu_layers):
    runtime = source.runtime("auto")
    gpus = (GpuShare(runtime.device, len(layers) - cpu_layers, 0),)
    layout = MemoryLayout(layers, gpus, cpu_layers, 0, 512, tokens=4096, host_bytes=0, relative_time=1.0, spills=True)
    return runtime.with_memory(replace(runtime.options, layout=layout)).load(layers)


@pytest.mark.parametrize("family", [family for family in FAMILIES if family not in tiny_models.SINCE_1_0])
def test_every_family_downloads_its_hidden_states_once_and_wakes_no_cpu_threads(rig, tmp_path, family):
    machine, source = rig.machine(COMPUTING), find(str(tiny_models.write(family, tmp_path / "tiny.gguf")))
    spans = [range(*ends) for ends in combinations(range(source.shape.num_layers), 2) if source.cutter.allows(range(*ends))]
    with machine.entered():
        runtime, hidden = source.runtime("auto"), None
        for layers in (spans[0], *[each for each in spans if each.start][:1]):
            with closing(runtime.load(layers)) as span, closing(runtime.on_devices([runtime.machine.cpu]).load(layers)) as cpu:
                machine.card.reset_counts()
                expected, hidden = hidden_states(cpu, hidden), hidden_states(span, hidden)
                assert machine.card.counts().down.nbytes == len(hidden.data)
                assert not has_woken_threads(span)
            assert_close(hidden, expected)


def test_an_exit_that_is_also_a_tap_is_downloaded_once(rig):
    machine = rig.machine(pc(24))
    with span_on(machine, rig.model("Qwen3-8B", layers=4), range(2)) as span:
        machine.card.reset_counts()
        hidden = hidden_states(span, taps=Taps((1, 2)))
    assert machine.card.counts().down.nbytes == 2 * len(hidden.data)


@pytest.mark.parametrize("name", ["Llama-3.3-70B", "gpt-oss-120B"])
def test_the_speed_test_of_a_gpu_leaves_the_cpu_alone(rig, name):
    machine = rig.machine(pc(24))
    with machine.entered(), closing(find(str(rig.model(name))).runtime("auto").load_blank(range(1, 2))) as span:
        machine.card.reset_counts()
        time_synthetic_pass(span, 1)
        assert not has_woken_threads(span)
        assert machine.card.counts().down.nbytes == 4 * span.hidden_size


@pytest.mark.parametrize("family", ["llama", "gpt-oss", "qwen35", "deepseek4", "glm-dsa"])
def test_cpu_layers_beside_a_gpu_keep_the_fused_operations(rig, tmp_path, caplog, family):
    machine, source = rig.machine(COMPUTING), find(str(tiny_models.write(family, tmp_path / "tiny.gguf")))
    layers = next(range(stop) for stop in reversed(range(source.shape.num_layers)) if source.cutter.allows(range(stop)))
    with machine.entered(), closing(beside_cpu_layers(source, layers, len(layers) - 1)) as span:
        for _ in range(8):  # A hybrid's sequences, and so the rows of the probes, follow its sessions.
            span.reserve(8)
        machine.card.reset_counts()
        with closing(source.runtime("cpu").load(layers)) as cpu:
            assert_close(hidden_states(span), hidden_states(cpu))
    assert any(each.cells for each in machine.card.counts().passes)
    # That operation ends a layer and has no weights, so llama.cpp moves it across the border for any number of rows.
    assert set(re.findall(r"ops: (.*) not supported", caplog.text)) <= {"fused DeepSeek V4 HC post"}


def test_flash_attention_is_turned_off_on_a_gpu_that_lacks_it(rig, tmp_path, caplog):
    machine, source = rig.machine(COMPUTING), find(str(tiny_models.write("llama", tmp_path / "tiny.gguf")))
    (tmp_path / "sitecustomize.py").write_text(WITHOUT_FLASH_ATTENTION)
    machine.environment["PYTHONPATH"] = f"{tmp_path}:{machine.environment['PYTHONPATH']}"
    with machine.entered(), closing(beside_cpu_layers(source, range(4), 2)) as span:
        machine.card.reset_counts()
        hidden_states(span)
    assert [each.cells for each in machine.card.counts().passes] == [0]
    assert "Flash Attention not supported" in caplog.text


@pytest.mark.parametrize(
    ("name", "layers", "gib"), [("Llama-3.3-70B", range(12), 7), ("Qwen3.5-27B", range(20), 5), ("gpt-oss-120B", range(4), 6)]
)
def test_a_span_with_weights_on_the_host_keeps_to_its_plan_at_its_full_context(rig, name, layers, gib):
    machine = rig.machine(pc(gib))
    card = machine.card
    card.set_time_scale(0)
    with span_on(machine, rig.model(name), layers, context=19_000) as span, closing(span.reserve(19_000)) as kv_cache:
        layout = span.layout
        assert layout.uploads
        assert span.max_pass_rows == layout.pass_rows
        compute_alone(span, chain_rows(kv_cache, [7] * 128, None))
        counts = card.counts()
        used = card.total_bytes - card.free_bytes - CardSpec(gib).driver_bytes
    assert not counts.failed_allocations
    assert max(counts.passes, key=lambda each: each.rows).cells
    assert used <= layout.gpus[0].nbytes
