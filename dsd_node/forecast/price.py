"""The price that the first model pays on its machine for the second model of `dsd up --also`."""

from dataclasses import replace

from dsd_core.planning.memory.stage_plan import StagePlan
from dsd_core.sizes import format_bytes
from dsd_engine.loader.memory_planning import with_workload
from dsd_node.forecast.outline import has_drafter
from dsd_node.forecast.wording import count_of
from dsd_node.placement.serving_plan import ServingPlan


def price_of_second_model(plan: ServingPlan, layers: range) -> str:
    """Compare the node's plan for `layers` with the one that it would have without its second model. Runs in a thread."""
    if plan.second is None:
        return ""
    alone = _without_second_model(plan)
    memory = f"it takes {format_bytes(plan.reserved)} of {plan.second.device}"
    before, after = alone.stage_planner.plan(layers), plan.stage_planner.plan(layers)
    if before is None or after is None:  # The owner has named layers that exceed the plan.
        return memory
    costs = [_spilled_layers(before, after), _context(before, after)]
    if after.layout.quantises_kv and not before.layout.quantises_kv:
        costs.append("the KV cache becomes q8_0")
    costs += _drafts("draft model", has_drafter(alone, before), has_drafter(plan, after))
    costs += _drafts("draft head", before.has_head, after.has_head)
    most, most_before = (max(len(each.planner.widest(start)) for start in plan.all_layers) for each in (plan, alone))
    if most < most_before:
        costs.append(f"this machine can hold {count_of(most, 'layer')} instead of {most_before}")
    return f"{memory}; {'; '.join(costs)}"


def _without_second_model(plan: ServingPlan) -> ServingPlan:
    runtime = with_workload(plan.runtime, replace(plan.planner.workload, drafter_may_spill=True))
    sizing, memory = replace(plan.sizing, second_model=None), plan.memory + plan.reserved
    return replace(plan, runtime=runtime.with_memory(sizing.options), sizing=sizing, memory=memory, second=None)


def _spilled_layers(before: StagePlan, after: StagePlan) -> str:
    old, new = (each.layout.host_layers if each.layout.spills else 0 for each in (before, after))
    more_bytes = after.layout.spilled_bytes - before.layout.spilled_bytes
    if more_bytes <= 0:
        return "no further layer spills into RAM"
    return f"the layers that spill into RAM go from {old} to {new} ({format_bytes(more_bytes)} more)"


def _context(before: StagePlan, after: StagePlan) -> str:
    if after.context >= before.context:  # Further spilling frees whole layers, which can leave more to the KV cache.
        return f"this machine keeps its context of {before.context:,} tokens"
    return f"this machine's context goes from {before.context:,} to {after.context:,} tokens"


def _drafts(name: str, had: bool, has: bool) -> list[str]:
    if had:
        return [f"the {name} stays" if has else f"the {name} is dropped"]
    return ["it had no draft model"] if name == "draft model" and not has else []
