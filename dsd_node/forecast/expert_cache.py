"""The expert cache that a node would add to a planned layout."""

from dsd_core.planning.memory.expert_cache import NEEDS_1_0, ExpertCachePlan, plan_expert_cache
from dsd_core.planning.memory.layout import MemoryLayout
from dsd_engine.loader.stated_machine import has_llama_cpp_1_0
from dsd_node.placement.serving_plan import ServingPlan


def expected_cache(serving: ServingPlan, static: MemoryLayout, *, is_own: bool) -> ExpertCachePlan:
    """Plan the cache of `--expert-cache`. Only of a machine that `is_own` is the release of llama.cpp known."""
    planned = plan_expert_cache(serving.planner, static, serving.sizing.options.expert_cache_bytes)
    if planned.layout.expert_cache_bytes and is_own and not has_llama_cpp_1_0(serving.runtime):
        return ExpertCachePlan(static, NEEDS_1_0)
    return planned
