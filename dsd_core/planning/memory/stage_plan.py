"""A machine's plan for a span, with or without the model's draft head, and the profile of all its spans for placement."""

from dataclasses import dataclass, replace
from functools import cached_property

from dsd_core.membership.profile import Profile
from dsd_core.planning.memory.hardware import Hardware
from dsd_core.planning.memory.layout import MemoryLayout
from dsd_core.planning.memory.memory_plan import MemoryPlanner
from dsd_core.planning.memory.model_parts import ModelParts
from dsd_core.planning.memory.objective import context_level
from dsd_core.planning.memory.tiers import SpanEstimate, profile_of
from dsd_core.planning.memory.workload import Workload


@dataclass(frozen=True, slots=True)
class StagePlan:
    layout: MemoryLayout
    context: int
    """The tokens that one request may use."""
    has_head: bool = False


class StagePlanner:
    """Plans the spans of one model on one machine. `head_parts` are the model's parts with its draft head, if it has one."""

    def __init__(self, parts: ModelParts, hardware: Hardware, workload: Workload, head_parts: ModelParts | None = None) -> None:
        self.parts, self.head_parts, self.hardware = parts, head_parts, hardware
        self.workload = replace(workload, has_head=head_parts is not None)
        self._plain = MemoryPlanner(parts, hardware, self.workload)
        workloads = self.workload, replace(self.workload, spills_for_head=True)
        self._with_head = [MemoryPlanner(head_parts, hardware, each) for each in workloads] if head_parts else []
        self._headless = MemoryPlanner(parts, hardware, replace(workload, has_head=False))
        """The planner for a last span without the head. Earlier stages expect the head until they see the last one's claim."""
        self._given_context = workload.given_context if workload.request_share == 1 else 0
        """The split's target, or 0. In a public swarm, one owner's choice must not shorten everybody's context."""
        self._num_layers = len(parts.layers)
        self._plans: dict[range, StagePlan | None] = {}

    def plan(self, span: range) -> StagePlan | None:
        """Return what the machine loads for `span`, or None if it cannot serve it."""
        if span not in self._plans:
            with_head = self.head_planner(span)
            planner = with_head or (self._headless if span.stop == self._num_layers else self._plain)
            layout = planner.layout(span)
            has_head = with_head is not None
            self._plans[span] = StagePlan(layout, planner.context_tokens(layout), has_head=has_head) if layout else None
        return self._plans[span]

    def head_planner(self, span: range) -> MemoryPlanner | None:
        """Return the planner of `span` with the head, or None unless that gains more than its memory costs."""
        if not self._with_head or span.stop < self._num_layers or (plain := self._plain.best(span)) is None:
            return None
        for planner in self._with_head if span.start == 0 else self._with_head[:1]:
            if (drafting := planner.best(span)) and self._plain.search.gains_from_head(plain, drafting, self.hardware):
                return planner
        return None

    @cached_property
    def drafts_ahead(self) -> bool:
        """Whether the machine can hold the whole model, and beside it a draft model with which to decode ahead."""
        span = range(self._num_layers)
        whole = self.plan(span) if self.workload.drafter_bytes else None
        return whole is not None and (self.head_planner(span) or self._headless).has_own_drafter(whole.layout)

    @cached_property
    def reach(self) -> bytes:
        """The number of layers that the machine can serve, from each layer on."""
        return bytes(len(self._plain.widest(start)) for start in range(self._num_layers))

    @cached_property
    def profile(self) -> Profile:
        """The costs of the spans within `reach`."""
        return self.profile_with(has_middle=True)

    def profile_with(self, *, has_middle: bool) -> Profile:
        """Return `profile`, or without `has_middle` only what a pipeline of two stages needs."""
        profile = profile_of(self._estimate, self.reach, has_middle=has_middle)
        profile = replace(profile, given_context=self._given_context)
        if not self._with_head:
            return profile
        count = self._num_layers
        last_plans = (self.plan(range(start, count)) for start in range(count) if start + self.reach[start] == count)
        headless = frozenset(len(plan.layout.span) for plan in last_plans if plan and not plan.has_head)
        return replace(profile, headless_lengths=headless)

    def _estimate(self, span: range) -> SpanEstimate | None:
        if (plan := self.plan(span)) is None:
            return None
        context, layout = plan.context, plan.layout
        planner = self._with_head[0] if plan.has_head else self._plain
        surcharge = planner.search.surcharge_time(layout, self.hardware) if layout.gpus else 0.0
        # What a spilled layer, a snapshot or q8_0 leaves over jumps up and down, which no short curve can follow.
        if layout.spills or (surcharge and context < self.workload.max_context):
            level = context_level(context) or self._given_context or context
            context = max(min(context, self.workload.context_length), min(context, level))
        return SpanEstimate(layout.relative_time, context, layout.spills, surcharge)
