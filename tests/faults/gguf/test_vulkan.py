"""llama.cpp 1.0's Vulkan backend on Mesa's software driver, with fusion on. The weights are random.

The driver runs commands one after the other, so these tests show neither races nor speed. Some of them
also run on the emulated CUDA card (`faults/cuda/`).
"""

import json
import logging
import subprocess
import sys
from contextlib import ExitStack, closing
from dataclasses import replace

import numpy as np
import pytest

from dsd_client.cli.bench.timed_run import _chat_prompt
from dsd_engine.llama_cpp.ipc import worker_warnings
from dsd_engine.llama_cpp.ipc.process import gpus_of
from dsd_engine.llama_cpp.native import library
from dsd_engine.llama_cpp.source import find
from dsd_engine.weights.gguf.draft_heads import plan_head
from dsd_node.cut_check import run_spans
from dsd_node.llama_setup.self_test import compare_with_cpu
from testbed.emulation.virtual_gpu import real_head
from testbed.emulation.virtual_gpu.hollow_model import Q4_K, Q6_K
from testbed.processes import spawn
from tests.client.chats import chat_answer
from tests.engine.llama_cpp.heads import tiny_heads
from tests.engine.llama_cpp.heads.tiny_heads import TEXT, headed_model
from tests.engine.llama_cpp.recurrent.random_trees import chain_errors
from tests.engine.llama_cpp.recurrent.tiny_hybrid import tiny_hybrid
from tests.faults.gguf.source_build import library_1_0
from tests.faults.gguf.test_newer_release import python
from tests.faults.gguf.test_rollback import rollbacks  # noqa: F401  # a fixture
from tests.faults.gguf.vulkan_build import with_vulkan
from tests.faults.software_gpu import driver_environment
from tests.swarm_client import swarm_client

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="not applicable: Mesa's software driver")

CATALOGUE = (
    "llama", "qwen3", "qwen3moe", "qwen35", "qwen35moe", "qwen4exp", "gemma4", "gemma4-moe", "gpt-oss", "nemotron_h_moe",
    "minimax-m2", "minimax-m3", "deepseek4", "glm5-next",
)  # fmt: skip
"""The tiny models of the catalogue's architectures."""
ROUNDING = 0.05
"""The error of logits that rounding explains. They spread by 0.5 to 4, and a wrong cut is off by about as much."""

NEW_GRAPHS = dict.fromkeys(("llama4", "mistral-large4"), "llama.cpp reuses no graph that scales attention by the position")
FURTHER_LAUNCHES = {"deepseek41": "a later span has a second entry, for the merged stream, at which the GPU pauses"}
MAMBAS = "nemotron_h", "nemotron_h_moe", "granitehybrid", "falcon-h1", "mamba2", "mamba", "jamba"
INDEXED = (
    "qwen4exp", "glm5-next", "glm5-next-shared", "deepseek4", "deepseek41", "glm-dsa", "deepseek32", "hy_v4", "mistral-large4",
)  # fmt: skip
FALLBACKS = {
    **{family: {"SSM_SCAN"} for family in MAMBAS},  # Vulkan needs Mamba-2, and the state size of real models.
    **{family: {"LIGHTNING_INDEXER"} for family in INDEXED},  # It needs the key length of real models.
    "qwen3moe-fp8": {"MUL_MAT", "MUL_MAT_ID"},  # It has no kernels for F8_E4M3 weights.
}
"""The operations that split a family's graph, because they run on the CPU."""


@pytest.fixture(scope="module", autouse=True)
def gpu(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        path = with_vulkan(library_1_0(), tmp_path_factory.mktemp("vulkan"))
        # With 16-bit sums, rounding would hide a small fault.
        for name, value in (driver_environment() | {library.VARIABLE: str(path), "GGML_VK_DISABLE_F16": "1"}).items():
            patch.setenv(name, value)
        [device] = gpus_of(path)
        yield device


@pytest.fixture
def warnings(caplog, monkeypatch):
    """Return a function that lists the warnings of this test's workers."""
    monkeypatch.setattr(worker_warnings, "_logged", set())
    return lambda: [record.message for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.fixture(scope="module")
def work(gpu, tmp_path_factory):
    return json.loads(python("-m", "tests.faults.gguf.pass_counts_process", gpu.name, tmp_path_factory.mktemp("models")).stdout)


def test_no_family_builds_more_graphs_or_launches_more_than_llama_cpp_alone(work):
    def exceeding(count):
        return {family for family, found in work.items() if found["dsd"][count] > found["llama.cpp"][count]}

    assert not exceeding("new_graphs")
    assert not exceeding("cpu_launches")
    assert exceeding("gpu_launches") == set(FURTHER_LAUNCHES)


def test_a_decode_pass_is_one_reused_graph_in_one_split(work):
    def exceeding(count):
        return {family for family, found in work.items() if found["dsd"][count] > found["spans"]}

    assert exceeding("new_graphs") == set(NEW_GRAPHS)
    assert exceeding("gpu_launches") == set(FALLBACKS) | set(FURTHER_LAUNCHES)


def test_vulkans_limit_on_a_submission_is_never_lifted_by_a_launch_without_products(work):
    assert not [family for family, found in work.items() if found["dsd"]["unlimited_launches"]]


def test_exactly_the_families_that_fall_back_to_the_cpu_warn_of_it(work):
    assert {family: set(found["fallbacks"]) for family, found in work.items() if found["fallbacks"]} == FALLBACKS
    assert not {line for family, found in work.items() if family not in FALLBACKS for line in found["warnings"]}


@pytest.mark.parametrize("family", CATALOGUE)
@pytest.mark.rotating
def test_two_halves_give_the_logits_of_the_whole_model_on_the_cpu(family, tmp_path, warnings):
    with tiny_hybrid(family, tmp_path) as model:
        assert len(model.halves) == 2
        found, expected = run_spans(model.source.runtime("vulkan"), model.halves), run_spans(model.runtime(), [model.layers])
    assert expected.std() > 0.3, "flat logits would hide a wrong cut"
    assert abs(found - expected).max() < ROUNDING
    assert any("falls back to the CPU" in line for line in warnings()) == bool(warnings()) == (family in FALLBACKS)


def test_a_hybrid_rolls_its_states_back(gpu, tmp_path, rollbacks, warnings):  # noqa: F811
    with tiny_hybrid("qwen35", tmp_path) as model, ExitStack() as spans:
        chain = [spans.enter_context(closing(model.source.runtime(gpu.name).load(layers))) for layers in model.halves]
        rollbacks.clear()  # those of the self-test
        errors = chain_errors(chain, model.whole, rounds=12)
    assert errors.max() < ROUNDING
    assert (len(rollbacks) > 4, all(rollbacks), warnings()) == (True, True, [])


@pytest.mark.parametrize("case", ["mtp-qwen35", "dflash-qwen3"])
def test_a_head_drafts_as_on_the_cpu(case, gpu, tmp_path, monkeypatch):
    with headed_model(case, tmp_path, deterministic=False) as on_cpu:
        drafts = on_cpu.best_drafts(TEXT[:13], 2)
        expected = on_cpu.head_logits(TEXT[:13], drafts)
        monkeypatch.setattr(tiny_heads, "PROCESSOR", gpu)
        on_gpu = tiny_heads.HeadedModel(on_cpu.path, on_cpu.head_path, deterministic=False)
        with closing(on_gpu.whole):
            found = on_gpu.head_logits(TEXT[:13], drafts)
    np.testing.assert_allclose(found, expected, atol=ROUNDING * expected.std())


@pytest.mark.parametrize("matrix_type", [Q6_K, Q4_K])
def test_trimmed_and_batched_steps_agree_with_plain_ones_on_a_quantised_lm_head(matrix_type, gpu, tmp_path):
    model = replace(real_head.MODEL, layers=4, width=256, ffn_width=256, heads=4, delta_heads=16, types=(Q4_K, matrix_type))
    source = find(str(real_head.write_model(model, tmp_path / "mtp.gguf")))
    plan = plan_head(source.weights, source.weights, source.cutter)
    with closing(source.runtime(gpu.name).with_head(plan).load(range(model.layers))) as span:
        assert (len(plan.file.ranges), span.draft_head.step_fault) == (3, "")


def test_the_self_test_passes():
    outcome = compare_with_cpu("vulkan")
    assert (outcome.passed, outcome.is_faulty) == (True, False), outcome.says


async def test_two_healthy_nodes_answer_a_chat_like_the_cpu_and_print_no_warning(gpu, tmp_path):
    with tiny_hybrid("qwen35", tmp_path) as model, ExitStack() as nodes:
        addresses = []
        for layers in model.halves:
            options = ["--model", str(model), f"--device={gpu.name}", f"--layers={layers.start}:{layers.stop}", "--no-lan"]
            options += ["--json", "--listen=127.0.0.1:0", f"--data-dir={tmp_path / str(layers.start)}", "--context-length=256"]
            log = nodes.enter_context((tmp_path / f"{layers.start}.log").open("w"))
            command = [sys.executable, "-m", "dsd_node", "start", *options]
            node = nodes.enter_context(spawn(command, stdout=subprocess.PIPE, stderr=log))
            addresses.append(json.loads(node.stdout.readline())["address"])
        async with swarm_client(addresses, str(model), "ngram", audit=None) as client:
            chat = [{"role": "user", "content": "Hello"}]
            reply = await chat_answer(client, chat, max_new_tokens=12, temperature=0)
            prompt = await _chat_prompt(client, "Hello")
        model.assert_greedy(prompt, reply.result.token_ids)
    assert not [line for log in tmp_path.glob("*.log") for line in log.read_text().splitlines() if "warn" in line.lower()]
