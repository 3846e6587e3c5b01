"""The self-test of a GPU notices a fault in each part of serving, on the virtual GPU with real weights."""

import errno
from unittest.mock import Mock

import pytest

from dsd_engine.gpu_check import serving_check
from dsd_engine.gpu_check.serving_check import SAMPLE_GGUF
from dsd_node.commands import machine_checks
from dsd_node.llama_setup.self_test import compare_with_cpu
from testbed.emulation.virtual_gpu.card import CardSpec
from testbed.emulation.virtual_gpu.machine import MachineSpec
from tests.faults.gguf.test_graph_keys import FAULTS as GRAPH_FAULTS
from tests.faults.gguf.test_graph_keys import FAULTY_WORKER

ON_GPU = """
import os
import numpy as np
from dsd_engine.llama_cpp.worker.heads import context as head_context
from dsd_engine.llama_cpp.worker import context, graph_outputs, kv_cache, pass_tensors, sampler
from dsd_engine.llama_cpp.worker.heads.trimmed_logits import TrimmedPass

def crash(*_, **__):
    os.abort()

def load(span, message, load=context._Span.load):
    reply = load(span, message)
    if span._gpus:
        {fault}
    return reply

context._Span.load = load
"""
LOSE_STATES = "kv_cache.KvCache.restore_sequence = lambda *_: True"
FAULTS = {
    "large pass": (
        "span._tensors = lambda *a, f=span._tensors: f(*a) if span._passes != 4 else crash()",
        "a prefill failed: llama.cpp ended",
    ),
    "entry": ("pass_tensors.PassTensors._upload = lambda *_: None", "with a hybrid model, the results of a prefill"),
    "NaN": ("span._logits = lambda rows, f=span._logits: f(rows) * np.nan", "a prefill"),
    "rollback": ("kv_cache.KvCache.copy = lambda *_: None", "a rollback of drafts"),
    "two sessions": (
        "span._logits = lambda rows, f=span._logits: np.roll(f(rows), rows == 25, axis=0)",
        "two sessions in one pass",
    ),
    "swap": (LOSE_STATES, "a swap of the KV cache"),
    "sampling": (
        "sampler.Sampler.sample = lambda own, row, logits, *a, f=sampler.Sampler.sample: f(own, row, -logits, *a)",
        "results of sampling differ",
    ),
    "tap outputs": ("graph_outputs.GraphOutputs.choose = crash", "the taps for a draft head failed"),
    "taps": (
        "span._decode = lambda *a, f=span._decode: [each * (not number) for number, each in enumerate(f(*a))]",
        "results of the taps for a draft head differ",
    ),
    "hybrid": (f"if span._is_recurrent: {LOSE_STATES}", "with a hybrid model"),
}
HEAD_FAULTS = {
    "crash": ("head_context.HeadContext.decode = crash", "the load of the draft head failed"),
    "wrong input": (
        "head_context.HeadContext._fuse = lambda own, taps, f=head_context.HeadContext._fuse: -f(own, taps)",
        "results of the draft head differ",
    ),
}

STEP_FAULTS = {
    "crash": ("TrimmedPass._products = crash", "batched or trimmed steps failed"),
    "trimmed": ("TrimmedPass.unpack = lambda own, rows: list(rows[:, : own._kept.size])", "trimmed steps differ"),
    "batched": (
        "head_context.HeadContext._logits = lambda own, rows, f=head_context.HeadContext._logits: f(own, rows)[::-1]",
        "batched steps differ",
    ),
}


@pytest.fixture
def machine(rig):
    machine = rig.machine(MachineSpec((CardSpec(4, computes=True),)))
    machine.card.set_time_scale(0)
    with machine.entered():
        yield machine


def assert_noticed(cause, remedy):
    finding = machine_checks.check_gpu("auto")[0]
    print(finding.says)
    assert finding.level == "wrong"
    assert cause in finding.says
    assert finding.says.endswith(remedy)
    assert "\n" not in finding.says


def test_a_sound_gpu_passes_after_it_has_restored_cells_and_states(machine):
    outcome = compare_with_cpu("auto")
    assert outcome.passed, outcome.says
    counts = machine.card.counts()
    assert counts.up.kv.nbytes
    assert counts.up.states.nbytes
    assert {path.read_text().strip() for path in (machine.folder / "spans").glob("*/name")} == {SAMPLE_GGUF}


@pytest.mark.rotating
@pytest.mark.parametrize("name", FAULTS)
def test_a_broken_part_is_named(machine, name):
    fault, cause = FAULTS[name]
    machine.patch_workers(ON_GPU.format(fault=fault))
    assert_noticed(cause, "use --device cpu")


@pytest.mark.parametrize("name", HEAD_FAULTS)
def test_a_broken_head_is_blamed_only_once_all_else_has_passed(machine, name):
    fault, cause = HEAD_FAULTS[name]
    machine.patch_workers(ON_GPU.format(fault=fault))
    assert_noticed(cause, "pass --draft-head off")


@pytest.mark.parametrize("name", STEP_FAULTS)
def test_wrong_batched_or_trimmed_steps_only_cost_speed(machine, name):
    fault, cause = STEP_FAULTS[name]
    machine.patch_workers(ON_GPU.format(fault=fault))
    assert_noticed(cause, "or accept slower drafts")


@pytest.mark.parametrize("cause", GRAPH_FAULTS)
def test_faulty_graph_keys_only_cost_speed(machine, cause):
    machine.patch_workers(FAULTY_WORKER.format(GRAPH_FAULTS[cause]))
    outcome = compare_with_cpu("auto")
    assert outcome.passed
    assert outcome.is_faulty
    assert f"all results are correct, but passes that keep their CUDA graphs {cause}" in outcome.says
    assert outcome.remedy.endswith("or accept slower passes")


def test_a_stale_replayed_graph_is_noticed(machine):
    machine.card.replay_stale_graphs()
    assert_noticed("repeated decode passes differ", "use --device cpu")


def test_a_failed_metal_pass_is_noticed(rig):
    machine = rig.machine(MachineSpec((CardSpec(4, "MTL", computes=True),)))
    machine.card.set_time_scale(0)
    machine.card.fail_graph(3)
    with machine.entered():
        assert_noticed("the GPU failed a pass", "use --device cpu")


def test_a_full_temporary_directory_is_one_line_and_no_fault_of_the_gpu(machine, monkeypatch):
    monkeypatch.setattr(serving_check, "write_random_hybrid", Mock(side_effect=OSError(errno.ENOSPC, "No space left")))
    finding = machine_checks.check_gpu("auto")[0]
    assert finding.level == "warning"
    assert finding.says.endswith("a temporary model cannot be written (No space left)")


def test_the_cpu_passes_beside_a_gpu_with_all_these_faults(machine):
    machine.patch_workers(ON_GPU.format(fault="\n        ".join(fault for fault, _ in (FAULTS | HEAD_FAULTS).values())))
    machine.card.replay_stale_graphs()
    assert compare_with_cpu("cpu").passed
