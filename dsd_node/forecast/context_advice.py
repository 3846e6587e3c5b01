"""The words for a running swarm's way to a longer context, and for its present speed."""

from collections.abc import Sequence
from dataclasses import dataclass

from dsd_core.reporting.memory_advice import price_of_context
from dsd_core.sizes import format_bytes
from dsd_engine.model.interface import Model
from dsd_node.forecast.faster_context import plan_with_faster_setting
from dsd_node.forecast.longer_context import MIN_GAIN, Change, Remedy, SmallerFile, cheapest_remedy, smaller_file_remedy
from dsd_node.forecast.machines import SwarmMachine
from dsd_node.forecast.swarm_plan import SwarmPlan, plan_swarm
from dsd_node.forecast.wording import describe_faster, format_rate

SET_BY_VOLUNTEERS = "in a public swarm, that also depends on the memory and the settings of other people's machines"


@dataclass(frozen=True, slots=True)
class ContextAdvisor:
    """Finds ways to a longer context. Each method computes for some seconds, and raises DsdError if it cannot plan."""

    source: Model
    machines: Sequence[SwarmMachine]
    is_public: bool = False
    """Whether the swarm is public, so that the user can run commands on this machine only."""

    def remedy(self, tokens: int) -> str:
        """Plan the cheapest way to a context of `tokens`, and name its commands, machines and price.

        If a smaller file is cheaper still, it follows as an alternative, since it changes the answers.
        """
        if self._has_strangers():
            return SET_BY_VOLUNTEERS
        present = self._present_plan()
        if not present.stages:
            return unplanned_advice(tokens)
        remedy = cheapest_remedy(self.source, self.machines, tokens)
        if remedy is None:
            advice = "these machines have no memory for that; add one, or choose a smaller model with `dsd models`"
        elif steps := _steps(remedy.change, tokens):
            advice = f"{', and '.join(steps)}: {_outcome(remedy, present)}"
        else:
            return "their settings allow it, so the machines may still be moving layers, or lack memory; see `dsd status`"
        smaller = self._cheaper_file(remedy, present, tokens)
        return f"{advice}. {_alternative(smaller, tokens)}" if smaller else advice

    def speed(self) -> str:
        """Return the estimated tokens per second, or "" if the swarm cannot be planned."""
        rate = self._present_plan().tokens_per_second
        return format_rate(rate) if rate else ""

    def faster_setting(self) -> str:
        """Name a shorter context with which fewer weights spill, or return "" if there is none."""
        plan = plan_with_faster_setting(self.source, self.machines, is_patient=False)
        own = {machine.name for machine in self.machines if machine.is_own}
        if self.is_public and plan.faster and not own.issuperset(plan.faster.machines):
            return ""
        return describe_faster(plan)

    def _has_strangers(self) -> bool:
        return self.is_public and not all(machine.is_own for machine in self.machines)

    def _cheaper_file(self, remedy: Remedy | None, present: SwarmPlan, tokens: int) -> SmallerFile | None:
        """Return a smaller file if the present one has no `remedy`, or if it wins back speed that the `remedy` costs."""
        worthwhile_rate = MIN_GAIN * remedy.tokens_per_second if remedy else 0.0
        if worthwhile_rate > (present.tokens_per_second or 0.0):
            return None
        smaller = smaller_file_remedy(self.source, self.machines, tokens)
        return smaller if smaller and smaller.remedy.tokens_per_second >= worthwhile_rate else None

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


def _alternative(smaller: SmallerFile, tokens: int) -> str:
    plan = smaller.remedy.plan
    switch = f"run `dsd use {smaller.name}` on the founder, which downloads {format_bytes(plan.download_bytes)}"
    steps = ", and ".join([switch, *_steps(smaller.remedy.change, tokens)])
    outcome = f"{plan.context_length:,} tokens at {format_rate(smaller.remedy.tokens_per_second)} tokens/s"
    return f"Or {steps}: this smaller file has {outcome}, but its fewer bits change the answers"


def _outcome(remedy: Remedy, present: SwarmPlan) -> str:
    plan, before, after = remedy.plan, format_rate(present.tokens_per_second or 0.0), format_rate(remedy.tokens_per_second)
    speed = f"the same {after} tokens/s" if before == after else f"{after} tokens/s instead of {before}"
    means = ["a q8_0 KV cache"] if any(stage.kv_cache_type == "q8_0" for stage in plan.stages) else []
    if (spilled := plan.spilled_bytes - present.spilled_bytes) > 0:
        means.append(f"{format_bytes(spilled)} more of the weights in RAM")
    outcome = f"the plan then has {plan.context_length:,} tokens at {speed}"
    return f"{outcome}, with {' and '.join(means)}" if means else outcome
