"""The words for a running swarm's way to a longer context, and for its present speed."""

from collections.abc import Sequence
from dataclasses import dataclass

from dsd_core.model.interface import Model
from dsd_core.reporting.memory_advice import price_of_context
from dsd_core.sizes import format_bytes
from dsd_node.forecast.longer_context import Change, Remedy, cheapest_remedy
from dsd_node.forecast.machines import SwarmMachine
from dsd_node.forecast.swarm_plan import SwarmPlan, plan_swarm
from dsd_node.forecast.wording import format_rate


@dataclass(frozen=True, slots=True)
class ContextAdvisor:
    """Its methods compute for some seconds, and raise DsdError if the model cannot be planned."""

    source: Model
    machines: Sequence[SwarmMachine]

    def remedy(self, tokens: int) -> str:
        """Plan the cheapest way to a context of `tokens`, and name its commands, machines and price."""
        present = self._present_plan()
        if not present.stages:
            return unplanned_advice(tokens)
        if (remedy := cheapest_remedy(self.source, self.machines, tokens)) is None:
            return "these machines have no memory for that; add one, or choose a smaller model with `dsd models`"
        if not (steps := _steps(remedy.change, tokens)):
            return "their settings allow it, so the machines may still be moving layers, or lack memory; see `dsd status`"
        return f"{', and '.join(steps)}: {_outcome(remedy, present)}"

    def speed(self) -> str:
        """Return the estimated tokens per second, or "" if the swarm cannot be planned."""
        rate = self._present_plan().tokens_per_second
        return format_rate(rate) if rate else ""

    def _present_plan(self) -> SwarmPlan:
        return plan_swarm(self.source, self.machines, is_patient=False)


def unplanned_advice(tokens: int) -> str:
    return f"run `dsd up --context-length {tokens}` on each machine, {price_of_context(tokens)}"


def _steps(change: Change, tokens: int) -> list[str]:
    steps = {
        'restart with kv-cache-type = "q8_0" under [node] in config.toml': change.quantised_kv,
        "lift the limit with `dsd up --memory=`": change.all_memory,
        f"run `dsd up --context-length {tokens}`": change.context_length,
    }
    return [f"{step} on {' and '.join(sorted(names))}" for step, names in steps.items() if names]


def _outcome(remedy: Remedy, present: SwarmPlan) -> str:
    plan, before, after = remedy.plan, format_rate(present.tokens_per_second or 0.0), format_rate(remedy.tokens_per_second)
    speed = f"the same {after} tokens/s" if before == after else f"{after} tokens/s instead of {before}"
    means = ["a q8_0 KV cache"] * any(stage.kv_cache_type == "q8_0" for stage in plan.stages)
    if (spilled := plan.spilled_bytes - present.spilled_bytes) > 0:
        means.append(f"{format_bytes(spilled)} more of the weights in RAM")
    return f"the plan then has {plan.context_length:,} tokens at {speed}" + f", with {' and '.join(means)}" * bool(means)
