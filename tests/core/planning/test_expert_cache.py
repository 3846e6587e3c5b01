"""The expert cache takes the GPU memory of further layers' experts, and nothing that the plan has promised."""

from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dsd_core.planning.memory.expert_cache import NEEDS_CUDA, plan_expert_cache
from dsd_core.planning.memory.hardware import Gpu, Hardware
from dsd_core.planning.memory.memory_plan import MemoryPlanner
from dsd_core.planning.memory.model_parts import Ends, LayerParts, ModelParts
from dsd_core.planning.memory.workload import Workload
from dsd_core.sizes import GIB, MIB

LAYER = LayerParts(64 * MIB, GIB, token_bytes=1024)
PARTS = ModelParts((LAYER,) * 24, Ends(), active_share=1 / 32, row_bytes=65_536, upload_bytes=600 * MIB)
SPAN, CARD = range(4, 24), Gpu("cuda", 11 * GIB)
WORKLOAD = Workload(4096, 4, 1, 32_768)


def planned(nbytes, gpus=(CARD,), parts=PARTS, workload=WORKLOAD, host_budget=60 * GIB, **hardware):
    planner = MemoryPlanner(parts, Hardware(host_budget, gpus, **hardware), workload)
    static = planner.layout(SPAN)
    return static, plan_expert_cache(planner, static, nbytes)


def test_without_a_size_the_layout_stays():
    static, plan = planned(0)
    assert (plan.layout, plan.problem) == (static, "")
    assert "cache" not in static.describe()


def test_the_experts_of_as_few_layers_as_possible_move_to_host_memory():
    static, plan = planned(int(2.5 * GIB))
    layout = plan.layout
    assert (static.host_experts, layout.host_experts) == (12, 15)
    assert (layout.expert_cache_bytes, layout.cached_expert_bytes) == (2.5 * GIB, 15 * GIB)
    assert layout.host_bytes - static.host_bytes == layout.spilled_bytes - static.spilled_bytes == 3 * GIB
    assert layout.gpus[0].nbytes == static.gpus[0].nbytes - GIB / 2
    assert layout.describe().endswith("experts of 4:19 in host memory (15.3 GiB), 2.5 GiB of the GPU as expert cache")


def test_a_cache_beyond_the_gpu_gets_what_that_can_give():
    _, plan = planned(100 * GIB)
    assert (plan.layout.host_experts, plan.layout.gpus[0].nbytes) == (len(SPAN), CARD.budget)


def test_with_cpu_moe_the_cache_takes_what_the_context_leaves_and_the_kv_cache_may_not_grow_into_it():
    static, plan = planned(4 * GIB, experts_on_host=True)
    assert (plan.layout.expert_cache_bytes, plan.layout.host_bytes) == (4 * GIB, static.host_bytes)
    assert plan.layout.gpus[0].cache_limit == static.gpus[0].cache_limit - 4 * GIB


@pytest.mark.parametrize(
    ("nbytes", "changes", "problem"),
    [
        (4 * GIB, {"host_budget": 15 * GIB}, "it needs 4.0 GiB more host memory, and 2.7 GiB is left; pass a smaller"),
        (4 * GIB, {"spill_budget": 13 * GIB}, "it needs 4.0 GiB more host memory, and 1.0 GiB is left"),
        (100 * MIB, {}, "100 MiB cannot hold the 416 MiB of experts that one token reads; pass a larger --expert-cache"),
        (GIB, {"gpus": (Gpu("cuda", int(2.2 * GIB)),)}, "the GPU has no more to give"),
        (GIB, {"gpus": (Gpu("cuda", 40 * GIB),)}, "all experts of these layers fit the GPU"),
        (GIB, {"parts": replace(PARTS, layers=(LayerParts(GIB),) * 24)}, "these layers have no experts"),
        (GIB, {"gpus": ()}, NEEDS_CUDA),
        (GIB, {"gpus": (replace(CARD, name="vulkan"),)}, NEEDS_CUDA),
        (GIB, {"gpus": (replace(CARD, dedicated=0),)}, NEEDS_CUDA),
        (GIB, {"gpus": (Gpu("cuda:0", 6 * GIB), Gpu("cuda:1", 6 * GIB))}, NEEDS_CUDA),
    ],
)
def test_the_layout_stays_static_with_a_reason(nbytes, changes, problem):
    static, plan = planned(nbytes, **changes)
    assert plan.layout == static
    assert problem in plan.problem


@settings(max_examples=40)
@given(
    st.integers(1, 20 * GIB), st.integers(2 * GIB, 20 * GIB), st.integers(24 * GIB, 26 * GIB), st.booleans(),
    st.sampled_from([0, GIB]), st.booleans(),
)  # fmt: skip
def test_no_cache_exceeds_a_budget_or_changes_what_is_promised(nbytes, card, ram, cpu_moe, drafter_bytes, gives_way):
    workload = replace(WORKLOAD, drafter_bytes=drafter_bytes, drafter_gives_way=gives_way)
    static, plan = planned(nbytes, (Gpu("cuda", card),), workload=workload, host_budget=ram, experts_on_host=cpu_moe)
    layout, (gpu,), (before,) = plan.layout, plan.layout.gpus, static.gpus
    for name in ("span", "tokens", "pass_rows", "cpu_layers", "relative_time", "reserved_bytes", "cache_beside_drafter"):
        assert getattr(layout, name) == getattr(static, name)
    assert bool(plan.problem) != (0 < layout.expert_cache_bytes <= nbytes)
    assert gpu.nbytes == before.nbytes + layout.expert_cache_bytes - (layout.host_experts - static.host_experts) * GIB
    assert gpu.nbytes <= max(before.nbytes, card - layout.reserved_bytes)
    assert gpu.cache_limit >= gpu.layers * LAYER.token_bytes * layout.tokens
    assert layout.host_bytes <= ram
