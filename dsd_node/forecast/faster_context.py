"""Finds the `--context-length` that makes a plan faster, if weights spill for the default context."""

from collections.abc import Sequence
from dataclasses import replace

from dsd_core.planning.memory.objective import CONTEXT_SLACK, TARGET_CONTEXT
from dsd_engine.model.interface import Model
from dsd_node.draft_head import AUTO
from dsd_node.forecast.longer_context import MIN_GAIN
from dsd_node.forecast.machines import SwarmMachine
from dsd_node.forecast.outline import Outline
from dsd_node.forecast.speed import estimate_rate
from dsd_node.forecast.swarm_plan import FasterSetting, SwarmPlan, outline_for, plan_outline, plan_same_split

SHORTER_CONTEXTS = (8192, 16_384, TARGET_CONTEXT)
"""The settings that are tried. Less than the first is too short for a chat with reasoning."""
KEPT_SPEED = 0.97
"""A longer one is named instead if it keeps this share of the speed."""


def plan_with_faster_setting(
    source: Model, machines: Sequence[SwarmMachine], draft_head: str = AUTO, *, is_patient: bool = True
) -> SwarmPlan:
    """Return what `plan_swarm` does, with its field `faster`. Raises DsdError."""
    return with_faster_setting(outline_for(source, machines, draft_head, is_patient=is_patient), machines)


def with_faster_setting(outline: Outline, machines: Sequence[SwarmMachine]) -> SwarmPlan:
    """Do the same as `plan_with_faster_setting` for a model whose headers have been read."""
    plan = plan_outline(outline, machines)
    return replace(plan, faster=_faster_setting(outline, machines, plan))


def _faster_setting(outline: Outline, machines: Sequence[SwarmMachine], present: SwarmPlan) -> FasterSetting | None:
    """If some owners have given a context already, only the longest is tried on the other machines.

    The search for a split takes most of a plan's time, so it is made only for the shortest setting.
    """
    machines = [each for each in machines if each.name in present.machines]
    undecided = tuple(each.name for each in machines if not each.resources.context_length)
    if not any(stage.spilled_bytes and stage.machine in undecided for stage in present.stages):
        return None
    given = max(each.resources.context_length for each in machines)
    shorter = [tokens for tokens in SHORTER_CONTEXTS if CONTEXT_SLACK * tokens < present.context_length]
    if not (settings := [given] if given else shorter):
        return None
    plan = plan_outline(outline, _with_context(machines, settings[0]))
    if (fastest := plan.tokens_per_second) is None or fastest < MIN_GAIN * (present.tokens_per_second or 0.0):
        return None
    least_rate = max(KEPT_SPEED * fastest, MIN_GAIN * (present.tokens_per_second or 0.0))
    for tokens in reversed(settings[1:]):
        pipeline = plan_same_split(outline, _with_context(machines, tokens), plan)
        if pipeline and (rate := estimate_rate(pipeline)) >= least_rate:
            return FasterSetting(tokens, undecided, rate, sum(stage.layout.spilled_bytes for stage in pipeline))
    return FasterSetting(settings[0], undecided, fastest, plan.spilled_bytes)


def _with_context(machines: Sequence[SwarmMachine], tokens: int) -> list[SwarmMachine]:
    """Layers move for such a gain, so no machine is held to those that it has."""

    def changed(machine: SwarmMachine) -> SwarmMachine:
        resources = replace(machine.resources, context_length=machine.resources.context_length or tokens)
        return replace(machine, resources=resources, holding=None, follows_switches=True)

    return list(map(changed, machines))
