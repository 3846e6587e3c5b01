"""A race's stages have the KV cache that the planner gives the 27B on its cards."""

import os
import subprocess
import sys
from contextlib import ExitStack, closing

import pytest

from benchmarks.devices.agent_models import TARGET_LAYERS, cached_models
from benchmarks.devices.as_gpu import PlannedCache, held_to
from benchmarks.devices.cards import MODEL, PROFILE, README_CARDS, Cards, Demand
from benchmarks.placement.what_fits import plan_for
from dsd_core.errors import OutOfCapacity, UsageError
from dsd_engine.llama_cpp.native import library
from testbed.emulation.device_time import Gpus
from testbed.emulation.gpu_profiles import KV_VALUES, PROFILES
from testbed.emulation.virtual_gpu.hollow_hub import hub_of_this_process
from tests.faults.gguf.source_build import library_1_0
from tests.tokenizer_families import TEMPLATE, build_family
from tests.virtual_gpu import Planned

pytestmark = pytest.mark.faults("benchmarks")

ONE_PASS = """
import sys
from contextlib import closing
from dsd_engine.loader.find import find_model
from dsd_node.stage.synthetic_pass import time_synthetic_pass

runtime = find_model(sys.argv[1]).runtime("cpu")._with_kv_type(sys.argv[2])
with closing(runtime.load(range(4))) as span:
    time_synthetic_pass(span, 4)
"""


@pytest.fixture
def hybrid(tmp_path, monkeypatch):
    """The race's target, on llama.cpp 1.0."""
    monkeypatch.setenv(library.VARIABLE, str(library_1_0()))
    monkeypatch.setenv("HF_HOME", str(tmp_path / "cache"))
    vocabulary, template = build_family("bpe-gguf", tmp_path).file, tmp_path / "chat.jinja"
    template.write_text(TEMPLATE)
    return cached_models(tmp_path, vocabulary, template, 128, is_hybrid=True, kv_cache_type="q8_0")


def cards_for(name, agents=1, tokens=3000):
    return Cards.planned(name, Demand(2, agents, tokens, has_drafter=False, has_head=True))


def test_the_readmes_cards_get_what_dsd_plan_says():
    cards = cards_for(README_CARDS)
    with hub_of_this_process():
        plan = plan_for(MODEL, README_CARDS)
    assert [cache.snapshots for cache in cards.caches] == [stage.snapshots for stage in plan.stages]
    assert min(cache.cells for cache in cards.caches) == plan.context_length
    assert [cache.kv_cache_type for cache in cards.caches] == [stage.kv_cache_type for stage in plan.stages]


def test_a_deep_conversation_is_planned_with_its_context_length():
    assert min(cache.cells for cache in cards_for(README_CARDS, tokens=42_000).caches) >= 42_000


@pytest.mark.parametrize(
    ("name", "demand", "problem"),
    [
        (README_CARDS, {"agents": 4}, "cannot hold 4 agents at once"),
        (README_CARDS, {"tokens": 65_536}, "cannot hold 65,536 tokens with all weights on the GPUs"),
        ("23.6+23.6", {}, "do not form a pipeline of 2 stages"),
    ],
)
def test_a_race_that_its_cards_cannot_hold_is_refused(name, demand, problem):
    with pytest.raises(UsageError, match=f"{problem}.*--cards"):
        cards_for(name, **demand)


def test_a_stage_has_the_planned_cache_and_further_sessions_take_its_snapshots(hybrid):
    model = Planned(hybrid.target)
    cache = PlannedCache(cells=8192, sequences=2, snapshots=3, pass_rows=256, kv_cache_type="q8_0", states=8, state_cells=4500)
    with held_to(cache), closing(model.runtime("cpu").load(range(8))) as span, ExitStack() as sessions:

        def size_with_another_session():
            sessions.enter_context(closing(span.reserve(300)))
            return span.context.size.cells, span.context.size.sequences, span.context.size.snapshots

        span.preallocate(1 << 30)
        assert size_with_another_session() == (8192, 2, 3)
        assert (span.max_pass_rows, span.context.options.kv_cache_type) == (256, "q8_0")
        assert [size_with_another_session()[2] for _ in range(3)][-1] == 0
        with pytest.raises(OutOfCapacity):
            size_with_another_session()
        sessions.close()
        assert size_with_another_session() == (8192, 2, 3)


@pytest.mark.skipif(sys.platform != "linux", reason="not applicable: LD_PRELOAD")
def test_a_pass_pays_10_ms_for_converting_32768_cells_of_q8_0(hybrid, tmp_path):
    slowdown = 100  # The log has whole microseconds.
    gpus = Gpus(PROFILES[PROFILE], TARGET_LAYERS, 1, slowdown, recurrent_layers=hybrid.recurrent_layers, kv_values=KV_VALUES)
    environment, log = gpus.install(tmp_path)
    environment |= {"DEVICE": str(tmp_path / "gpu"), "IS_STAGE": "1"}

    def pass_seconds(kv_cache_type):
        subprocess.run([sys.executable, "-c", ONE_PASS, hybrid.target, kv_cache_type], env=os.environ | environment, check=True)
        return log.since(0)[-1].device_seconds / slowdown

    layers, cells = TARGET_LAYERS - hybrid.recurrent_layers, 256
    one_layer = pass_seconds("q8_0") - pass_seconds("f16")
    assert one_layer * layers * 32_768 / cells == pytest.approx(0.010, rel=0.01)
