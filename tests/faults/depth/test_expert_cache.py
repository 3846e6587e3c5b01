"""llama.cpp's expert cache changes no logit, prices nothing by its hits, and never keeps a node from serving."""

import asyncio
import logging
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import cache

import numpy as np
import pytest

from dsd_core.planning.memory.layout import GpuShare, MemoryLayout
from dsd_core.sizes import GIB, MIB
from dsd_engine.llama_cpp import runtime as llama_runtime
from dsd_engine.llama_cpp.source import find
from dsd_engine.model.interface import TreeRows, compute_alone
from dsd_engine.model.memory_options import MemoryOptions
from dsd_engine.model.swapping import Allocation
from dsd_engine.weights.gguf.llama_version import V1_0, LlamaVersion
from dsd_node.stage import calibration, idle_prefixes
from dsd_node.stage.scheduler import Scheduler
from dsd_node.stage.synthetic_pass import time_synthetic_pass
from testbed.emulation.virtual_gpu.card import CardSpec
from testbed.emulation.virtual_gpu.machine import MachineSpec, pc
from testbed.emulation.virtual_gpu.rig import open_rig
from tests.engine.llama_cpp.heads import tiny_heads
from tests.engine.llama_cpp.recurrent.random_trees import chain_errors, logit_errors, prefill
from tests.faults.depth import tiny_mixtures
from tests.virtual_gpu import Planned

COMPUTING = MachineSpec((CardSpec(4, computes=True),))
WHOLE, HALVES = range(8), (range(4), range(4, 8))
SHARES = (0.0, 0.95)
TEXT = np.random.default_rng(0).integers(90, size=30)
LARGE_LAYERS = range(12)
"""Layers of Qwen3-30B-A3B. Their experts take 4.2 GiB, of which a card of 5 GiB holds less than half."""


@pytest.fixture(scope="module")
def mixture(tmp_path_factory):
    folder = tmp_path_factory.mktemp("mixtures")
    return cache(lambda family, kind: find(str(tiny_mixtures.write(family, kind, folder / f"{family}-{kind}.gguf"))))


@pytest.fixture
def machine(rig, mixture):
    if LlamaVersion.of(mixture("qwen3moe", "Q4_0").runtime("cpu").build) < V1_0:
        pytest.skip("the expert cache needs llama.cpp 1.0")
    machine = rig.machine(COMPUTING)
    machine.card.set_time_scale(0)
    with machine.entered():
        yield machine


def load(runtime, layers, *, cached=0.4, share=0.0, host_experts=None, cpu_layers=0):
    """Load a span whose cache holds the fraction `cached` of the experts in host memory, by default all of its own."""
    host_experts = len(layers) if host_experts is None else host_experts
    experts = sum(layer.experts for layer in runtime.parts().layers[layers.start + cpu_layers : layers.start + host_experts])
    gpus = (GpuShare(runtime.device, len(layers) - cpu_layers, 0),)
    layout = MemoryLayout(
        layers, gpus, cpu_layers, host_experts, 512, tokens=4096, host_bytes=0, relative_time=1.0, spills=True
    )
    layout = replace(layout, expert_cache_bytes=int(cached * experts), cached_expert_bytes=experts, snapshots=4)
    return closing(runtime.with_memory(MemoryOptions(layout=layout, expert_cache_cpu_share=share)).load(layers))


def counted(span):
    span.expert_cache.collect_counts()
    return span.expert_cache.stats()


def warnings(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


class Recorded:
    """A last span that keeps its logits."""

    def __init__(self, span):
        self._span, self.logits = span, []

    def __getattr__(self, name):
        return getattr(self._span, name)

    def compute(self, batch):
        for outputs in self._span.compute(batch):
            self.logits += [np.array(output.scores) for output in outputs]
            yield outputs


@pytest.mark.parametrize(
    ("family", "expert_type", "placement"),
    [
        ("qwen3moe", "Q4_0", {}),
        ("qwen3moe", "Q8_0", {"host_experts": 2}),
        ("qwen3moe", "Q4_0", {"cpu_layers": 1}),
        ("gpt-oss", "MXFP4", {"host_experts": 3}),
        ("qwen35moe", "Q4_0", {"host_experts": 3}),
    ],
    ids=["all layers", "half of the layers", "beside a CPU's layer", "sliding windows", "a hybrid"],
)
def test_logits_are_those_of_static_placement_under_trees_and_rollbacks(machine, mixture, family, expert_type, placement):
    """The sessions also fork, swap and grow, which replaces the context."""
    source = mixture(family, expert_type)
    runtime = source.runtime("auto")

    def logits_with(**cache):
        with ExitStack() as stack:
            first, last = (stack.enter_context(load(runtime, layers, **placement, **cache)) for layers in HALVES)
            chain = [first, Recorded(last)]
            logit_errors(chain, whole, 9)
            chain_errors(chain, whole, 10)
            assert family != "qwen35moe" or first.replayer.rollback_rows, "rejected drafts were rolled back"
            return np.concatenate(chain[1].logits), [counted(span) for span in (first, last) if span.expert_cache]

    with closing(source.runtime("cpu").load(WHOLE)) as whole:
        static, _ = logits_with(cached=0)
        for share in SHARES:
            found, stats = logits_with(share=share)
            assert len(found) > 100
            np.testing.assert_allclose(found, static, atol=1e-4)
            assert [min(each.nbytes, each.hits, each.misses) > 0 for each in stats] == [True, True]


@pytest.mark.parametrize("case", ["mtp-qwen35moe", "eagle3-gpt-oss"])
def test_a_head_has_the_logits_that_it_has_beside_static_placement(machine, tmp_path, case):
    with tiny_heads.headed_model(case, tmp_path, deterministic=False) as model:
        runtime, layers = model.source.runtime("auto").with_head(model.head), range(tiny_heads.LAYERS)
        with load(runtime, layers, cached=0) as model.whole:
            static = model.head_logits(tiny_heads.TEXT[:20], [40, 41])
        for share in SHARES:
            with load(runtime, layers, cached=0.7, share=share) as model.whole:
                np.testing.assert_allclose(model.head_logits(tiny_heads.TEXT[:20], [40, 41]), static, atol=1e-4)
                assert counted(model.whole).misses


def test_the_counts_are_the_cards_and_the_cpu_computes_its_share_of_the_misses(machine, mixture):
    runtime, uploads = mixture("qwen3moe", "Q4_0").runtime("auto"), {}
    for share in SHARES:
        with load(runtime, WHOLE, share=share) as span:
            machine.card.reset_counts()
            for token in TEXT:
                prefill(span, [token])
            stats, uploads[share] = counted(span), machine.card.counts().up.weights.nbytes
        assert stats.hits + stats.misses == 2 * len(WHOLE) * len(TEXT)
        assert stats.uploaded_bytes == pytest.approx(uploads[share], abs=0.01 * MIB)
        assert stats.upload_bytes_per_second > 0
    assert uploads[0.95] < uploads[0.0] / 2


async def test_neither_calibration_nor_health_checks_put_a_cache_hit_into_the_costs(machine, mixture, monkeypatch):
    monkeypatch.setattr(calibration, "IDLE_SECONDS", (0.0, 0.0))
    with load(mixture("qwen3moe", "Q4_0").runtime("auto"), HALVES[1]) as span, closing(Scheduler(span, "cuda")) as scheduler:
        await calibration.calibrate(scheduler)
        stats, curve = await asyncio.to_thread(counted, span), scheduler.costs.curve()
        assert (stats.hits, stats.misses) == (0, 0)
        assert {1, 2, 4} <= dict(curve.points).keys()

        for _ in range(8):
            await scheduler.canary()
        await calibration.recalibrate_when_idle(scheduler)
        assert scheduler.costs.curve() is curve
        stats = await asyncio.to_thread(counted, span)
        assert (stats.hits, stats.misses) == (7 * 8, 8), "the cache is on again, and a health check only hits it"


async def test_no_repeated_row_prices_a_swap_of_idle_prefixes(machine, mixture):
    machine.environment["LLAMA_KV_ROWS_DISABLE"] = "1"
    runtime, text = mixture("qwen3moe", "Q4_0").runtime("auto"), np.resize(TEXT, idle_prefixes.MIN_IDLE_CELLS + 100)
    with machine.entered(), load(runtime, WHOLE) as span, closing(Scheduler(span, "cuda")) as scheduler:
        prefix = span.reserve(len(text))
        prefill(span, text, memory=prefix)
        span.keep(prefix, range(1, len(text) + 1))
        assert span.slowing_prefixes() == [prefix]
        scheduler.costs.add_probe(1, 1e-6)
        before = span.graph_counts().passes
        await idle_prefixes.IdlePrefixes(scheduler).make_way(Allocation(13), max_passes=100, running_tokens=0, spare_bytes=0)
        assert span.graph_counts().passes == before
        assert span.is_resident(prefix)


def test_a_context_without_memory_for_the_cache_keeps_its_session_and_gets_the_cache_back_later(machine, mixture, caplog):
    with load(mixture("qwen3moe", "F32").runtime("auto"), WHOLE) as span, closing(span.reserve(100)) as memory:
        expected = prefill(span, TEXT)
        prefill(span, TEXT[:-1], memory=memory)
        nbytes = span.expert_cache.stats().nbytes
        span.expert_cache.enable(False)
        with machine.card.filled(leaving=1), span.context.pass_limit.keeping(span.max_pass_rows):
            span.expert_cache.enable(True)
            assert counted(span).nbytes == 0
            at = np.array([len(TEXT) - 1])
            found = compute_alone(span, TreeRows(memory, at + 1, at, at, (), TEXT[at], None, [0])).scores
        np.testing.assert_allclose(found, expected, atol=0.02)
        assert counted(span).nbytes == nbytes
    (line,) = warnings(caplog)
    assert line.startswith("serving without the expert cache: llama.cpp cannot create a context with it (")


def test_a_cache_that_llama_cpp_finds_too_small_is_not_blamed_on_the_file(machine, mixture, caplog):
    with load(mixture("qwen3moe", "Q4_0").runtime("auto"), WHOLE, cached=0.001) as span:
        assert np.isfinite(prefill(span, TEXT)).all()
    (line,) = warnings(caplog)
    assert "too small to hold the experts of one token" in line


def served(rig, cache_bytes, ram_gib=32):
    """Load layers of true size as a node would, and run a pass. Return their static layout, their own, and the card's use."""
    machine = rig.machine(pc(5, ram_gib=ram_gib))
    machine.card.set_time_scale(0)
    with machine.entered():
        runtime = Planned(rig.model("Qwen3-30B-A3B", len(LARGE_LAYERS))).runtime()
        runtime = runtime.with_memory(MemoryOptions(expert_cache_bytes=cache_bytes))
        with closing(runtime.load(LARGE_LAYERS)) as span:
            span.preallocate(span.kv_bytes(span.layout.tokens))
            span.reserve(runtime.planner().context_tokens(span.layout)).close()
            time_synthetic_pass(span, 1)
            assert (span.expert_cache is None) == (span.layout.expert_cache_bytes == 0)
            return runtime.planner().layout(LARGE_LAYERS), span.layout, machine.card.total_bytes - machine.card.free_bytes


@pytest.mark.usefixtures("machine")
def test_the_cache_takes_the_memory_of_static_experts_and_leaves_the_context(rig, caplog):
    _, static, static_bytes = served(rig, 0)
    _, cached, cached_bytes = served(rig, 600 * MIB)
    assert (cached.expert_cache_bytes, cached.host_experts) == (600 * MIB, static.host_experts + 2)
    assert (cached.tokens, cached.pass_rows) == (static.tokens, static.pass_rows)
    assert cached_bytes - static_bytes == pytest.approx(cached.gpus[0].nbytes - static.gpus[0].nbytes, abs=8 * MIB)
    assert cached_bytes < static_bytes
    assert not warnings(caplog)


def assert_static_with_one_line(static, layout, caplog, reason):
    assert layout.loads_like(static)
    assert (layout.expert_cache_bytes, layout.tokens) == (0, static.tokens)
    (line,) = warnings(caplog)
    assert line.startswith("serving without the expert cache: ")
    assert reason in line
    assert "\n" not in line


@pytest.mark.usefixtures("machine")
def test_too_little_ram_leaves_the_node_serving_without_the_cache(rig, caplog):
    needed = served(rig, 0)[0].host_bytes
    static, layout, _ = served(rig, 600 * MIB, ram_gib=needed / GIB + 1.1)
    assert_static_with_one_line(static, layout, caplog, "more host memory")


@pytest.mark.usefixtures("machine")
def test_too_small_a_cache_leaves_the_node_serving_without_it(rig, caplog):
    static, layout, _ = served(rig, 10 * MIB)
    assert_static_with_one_line(static, layout, caplog, "10 MiB cannot hold")


@pytest.mark.usefixtures("wheel", "session_rig")
def test_the_wheel_leaves_the_node_serving_without_the_cache(caplog):
    with open_rig() as rig:
        static, layout, _ = served(rig, 600 * MIB)
    assert_static_with_one_line(static, layout, caplog, "it needs llama.cpp 1.0; run `dsd setup")


@pytest.mark.usefixtures("machine")
def test_a_failed_context_leaves_the_node_serving_with_the_static_layout(rig, caplog, monkeypatch):
    """The cache is made larger than the card, as if the driver had promised too much."""

    def too_large(*arguments, plan=llama_runtime.plan_expert_cache):
        planned = plan(*arguments)
        return replace(planned, layout=replace(planned.layout, expert_cache_bytes=5 * GIB))

    monkeypatch.setattr(llama_runtime, "plan_expert_cache", too_large)
    static, layout, _ = served(rig, 4 * GIB)
    assert_static_with_one_line(static, layout, caplog, "llama.cpp cannot create a context with it")
