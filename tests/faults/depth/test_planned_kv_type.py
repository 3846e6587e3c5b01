"""Spans really load with the q8_0 KV cache and the spilled feed-forward weights that the planner has chosen."""

from contextlib import closing
from dataclasses import replace
from functools import cache
from types import SimpleNamespace

import httpx
import pytest

from dsd_core.planning.memory.objective import TARGET_CONTEXT
from dsd_core.planning.memory.packing import MemoryDemand
from dsd_core.sizes import GIB
from dsd_engine.llama_cpp.planning import footprint
from dsd_engine.llama_cpp.source import find
from dsd_engine.loader.memory_planning import with_workload
from dsd_engine.loader.stated_machine import machine_of
from dsd_engine.model.output_error import relative_error
from dsd_node.cut_check import run_spans
from dsd_node.placement import serving_plan
from dsd_node.placement.last_kv_type import load_with_last_kv_type, read_choices
from dsd_node.shortage import ShortageWatch
from dsd_node.sizing import DEFAULT_OPTIONS, Sizing
from testbed.emulation.virtual_gpu.machine import pc
from testbed.emulation.virtual_gpu.swarm import dsd_up_computing
from tests.conftest import eventually
from tests.engine.weights.gguf import tiny_models
from tests.faults.depth.test_graphs import COMPUTING

DENSE, HYBRID = "llama-wide-long", "qwen35-wide-long"
SAME_SUMS, Q8_0_ROUNDING = 1e-3, 0.1
SMALL_PASS_ROWS = 256
ABORTS_WITH_Q8_0 = """
from dsd_engine.llama_cpp.worker import context
context.GGML_TYPES["q8_0"] = 4  # a type that ggml has removed
"""


@pytest.fixture(scope="module")
def tiny(tmp_path_factory):
    folder = tmp_path_factory.mktemp("tiny")
    return cache(lambda family: tiny_models.write(family, folder / f"{family}.gguf", chat=True))


@pytest.fixture(autouse=True)
def untimed(monkeypatch):
    monkeypatch.setattr(serving_plan, "time_blank_layers", lambda runtime, memory, rows=1: None)


@pytest.fixture(autouse=True)
def f32_counts_as_quantised(monkeypatch):
    """The tiny models have F32 weights, so that only the KV cache changes their logits."""
    monkeypatch.setattr(footprint, "PRECISE_WEIGHT_BITS", 33)


def plan_for(path, memory=None, kv_setting="auto", context=None):
    sizing = Sizing(context, 1, DEFAULT_OPTIONS.with_kv_setting(kv_setting))
    return serving_plan.plan_serving(str(path), "cuda,cpu", "auto", memory, (), sizing=sizing)


def unspilled_bytes(path, layers, kv_cache_type):
    """Return the GPU memory in which a span of a tiny model just has its whole context."""
    return plan_for(path, None, kv_cache_type).planner.layout(layers).gpus[0].nbytes


def least_unspilled_bytes(path, layers, kv_cache_type):
    """Return the same with the smallest passes and fewest snapshots, which the planner accepts rather than a spill."""
    planner = plan_for(path, None, kv_cache_type).planner
    demand = MemoryDemand(TARGET_CONTEXT, sessions=1, pass_rows=SMALL_PASS_ROWS)
    return planner.search.packers[0].fastest(layers, planner.hardware, demand).gpus[0].nbytes


class Recording:
    """A runtime that loads each span with a plan of its own, and notes the layouts."""

    def __init__(self, plans):
        self._plans, self.layouts = plans, []

    def load(self, layers):
        span = self._plans[layers].runtime.load(layers)
        self.layouts.append(span.layout)
        return span


@pytest.mark.parametrize("family", [DENSE, HYBRID])
@pytest.mark.parametrize(("setting", "spills"), [("auto", False), ("auto", True), ("f16", True)])
def test_two_stages_give_the_logits_of_the_whole_model_on_a_cpu(rig, tiny, family, setting, spills):
    path, kv_cache_type = tiny(family), "f16" if setting == "f16" else "q8_0"
    source = find(str(path))
    whole = range(source.shape.num_layers)
    halves = [whole[: len(whole) // 2], whole[len(whole) // 2 :]]
    with rig.machine(COMPUTING).entered():
        parts = plan_for(path).planner.parts
        lacking = parts.layers[0].feed_forward // 2 * spills
        needed_bytes = least_unspilled_bytes if spills else unspilled_bytes
        budgets = {half: needed_bytes(path, half, kv_cache_type) - lacking for half in halves}
        planned = Recording(
            {half: plan_for(path, budgets[half], setting, TARGET_CONTEXT if spills else None) for half in halves}
        )
        logits = run_spans(planned, halves)
        on_cpu = {each: run_spans(source.runtime("cpu").with_memory(DEFAULT_OPTIONS.with_kv_setting(each)), [whole])
                  for each in {"f16", kv_cache_type}}  # fmt: skip
    errors = {each: relative_error(logits, expected) for each, expected in on_cpu.items()}
    print([layout.describe() for layout in planned.layouts], errors)
    for layout in planned.layouts:
        assert (layout.quantises_kv, layout.host_ffn > 0, layout.cpu_layers) == (setting == "auto", spills, 0)
    assert errors[kv_cache_type] < SAME_SUMS
    assert kv_cache_type == "f16" or SAME_SUMS < errors["f16"] < Q8_0_ROUNDING


def test_a_card_holds_attention_and_the_kv_cache_of_a_large_span_within_the_plan(rig):
    machine, layers = rig.machine(pc(5)), range(4, 20)
    machine.card.set_time_scale(0)
    with machine.entered():
        sizing = Sizing(TARGET_CONTEXT, 1)
        plan = serving_plan.plan_serving(str(rig.model("Qwen3.5-27B", 24)), "auto", "auto", None, (), sizing=sizing)
        with closing(plan.runtime.load(layers)) as span, closing(span.reserve(TARGET_CONTEXT)):
            layout, used = span.layout, machine.card.total_bytes - machine.card.free_bytes
    print(layout.describe(), used)
    assert (layout.quantises_kv, layout.cpu_layers, layout.host_ffn > 0) == (True, 0, True)
    assert used == pytest.approx(layout.gpus[0].nbytes + pc(5).cards[0].driver_bytes, rel=0.05)
    assert not machine.card.counts().failed_allocations


@pytest.mark.parametrize("family", ["llama", "qwen35-wide"], ids=["heads of 24", "heads of 32, which CUDA's kernels lack"])
def test_a_model_with_unsuited_heads_is_planned_only_with_f16(rig, tiny, family):
    with rig.machine(COMPUTING).entered():
        assert plan_for(tiny(family)).planner.parts.quantised is None


def test_a_span_that_llama_cpp_refuses_with_q8_0_is_loaded_with_f16(rig, tiny, caplog):
    machine, path, whole = rig.machine(COMPUTING), tiny(DENSE), range(8)
    machine.patch_workers(ABORTS_WITH_Q8_0)
    with machine.entered():
        plan = plan_for(path, unspilled_bytes(path, whole, "q8_0"))
        assert plan.planner.layout(whole).quantises_kv
        with closing(plan.runtime.load(whole)) as span:
            assert not span.layout.quantises_kv
    assert "trying an f16 KV cache instead of q8_0" in caplog.text


def test_a_restart_keeps_the_type_although_the_free_memory_differs_a_little(rig, tiny, tmp_path):
    path, whole = tiny(DENSE), range(8)

    def is_quantised(share, data_dir=tmp_path, context=None):
        plan = plan_for(path, int(share * enough_for_f16), context=context)
        with closing(load_with_last_kv_type(lambda each, layers: each.runtime.load(layers), data_dir, plan, whole)) as span:
            return span.layout.quantises_kv

    with rig.machine(COMPUTING).entered():
        enough_for_f16 = least_unspilled_bytes(path, whole, "f16")
        assert [is_quantised(share, None) for share in (0.97, 1.03)] == [True, False]
        assert [is_quantised(share) for share in (1.03, 0.97, 0.85, 1.03, 1.4)] == [False, False, True, True, False]
        assert is_quantised(0.85)
        assert not is_quantised(1.03, context=TARGET_CONTEXT), "with other settings the planner chooses anew"


def test_a_remembered_q8_0_is_not_used_for_precise_weights(rig, tiny, tmp_path, monkeypatch):
    path, whole = tiny(DENSE), range(8)

    def is_quantised():
        plan = plan_for(path, memory)
        with closing(load_with_last_kv_type(lambda each, layers: each.runtime.load(layers), tmp_path, plan, whole)) as span:
            return span.layout.quantises_kv

    with rig.machine(COMPUTING).entered():
        memory = unspilled_bytes(path, whole, "q8_0")
        assert (is_quantised(), read_choices(tmp_path)[0].kv_cache_type) == (True, "q8_0")
        monkeypatch.setattr(footprint, "PRECISE_WEIGHT_BITS", 8)
        assert not is_quantised()


def test_a_type_that_a_game_has_forced_does_not_outlast_it(rig, tmp_path):
    """A mixture always spills on this card, so it never has the ample memory that ends a remembered q8_0."""
    machine, path = rig.machine(pc(6)), rig.model("Qwen3-30B-A3B", 16)
    machine.card.set_time_scale(0)

    def is_quantised():
        plan = serving_plan.plan_serving(str(path), "auto", "auto", None, ())
        span = load_with_last_kv_type(lambda each, layers: each.runtime.load(layers), tmp_path, plan, plan.all_layers)
        with closing(span):
            print(span.layout.describe())
            return span.layout.quantises_kv

    with machine.entered():
        with machine.card.filled(leaving=2 * GIB):
            assert is_quantised()
        assert not is_quantised()


def test_a_remembered_type_is_no_sign_of_a_shortage(rig, tiny):
    path = tiny(DENSE)
    with rig.machine(COMPUTING).entered():
        plan = plan_for(path, int(1.03 * least_unspilled_bytes(path, range(8), "f16")))
        remembering = with_workload(plan.runtime, replace(plan.planner.workload, last_kv_type="q8_0"))
        with closing(remembering.load(plan.all_layers)) as span:
            assert (span.layout.quantises_kv, plan.planner.layout(plan.all_layers).quantises_kv) == (True, False)
            loaded = SimpleNamespace(plan=plan, scheduler=SimpleNamespace(span=span), service=None)
            assert not ShortageWatch(loaded, None, 1.0, may_move=False)._judge(machine_of(plan.runtime)).gains


async def test_a_prefix_on_the_disk_is_kept_but_not_read_by_a_node_with_the_other_type(rig, tiny):
    path, machine = tiny(f"{DENSE}-q4"), rig.machine(COMPUTING)
    with machine.entered():
        memory = f"--memory={1.1 * unspilled_bytes(path, range(8), 'q8_0') / GIB:.4f}"
    prefixes = machine.folder / "home" / "node" / "prefix-cache"
    request = {"prompt": [1 + 7 * index % 250 for index in range(3000)], "max_tokens": 4, "temperature": 0}

    async def start_and_ask(setting, entries):
        machine.environment["DSD_KV_CACHE_TYPE"] = setting
        async with dsd_up_computing(path, [machine], memory, "--drafter=none") as (pc,), httpx.AsyncClient(timeout=120) as http:
            usage = (await http.post(f"{pc.url}/v1/completions", json=request)).json()["usage"]
            await eventually(lambda: len(list(prefixes.glob("*.prefix"))) == entries, 60)
            return (
                "the KV cache is q8_0" in pc.log,
                await pc.context_length(),
                usage["prompt_tokens_details"]["cached_tokens"] > 0,
            )

    is_said, short, is_cached = await start_and_ask("f16", entries=1)
    assert (is_said, short < TARGET_CONTEXT, is_cached) == (False, True, False)
    assert await start_and_ask("auto", entries=2) == (True, TARGET_CONTEXT, False)
    assert await start_and_ask("auto", entries=2) == (True, TARGET_CONTEXT, True)
    assert await start_and_ask("f16", entries=2) == (False, short, True)
