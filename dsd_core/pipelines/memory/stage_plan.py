"""A machine's plan for a span, with or without the model's draft head, and the profile of all its spans for placement."""

from dataclasses import dataclass, replace
from functools import cached_property

from dsd_core.membership.profile import Profile
from dsd_core.pipelines.memory.hardware import Hardware
from dsd_core.pipelines.memory.layout import MemoryLayout
from dsd_core.pipelines.memory.memory_plan import MemoryPlanner, Workload
from dsd_core.pipelines.memory.model_parts import ModelParts
from dsd_core.pipelines.memory.objective import HEAD_GAIN, context_kept_by_head, context_level
from dsd_core.pipelines.memory.tiers import SpanEstimate, profile_of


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
        self._with_head = MemoryPlanner(head_parts, hardware, self.workload) if head_parts else None
        self._headless = MemoryPlanner(parts, hardware, replace(workload, has_head=False))
        """For a last span without the head. Earlier stages expect the head until they see the last one's claim."""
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
        if self._with_head is None or span.stop < self._num_layers or (alone := self._plain.for_target(span)) is None:
            return None
        kept = int(context_kept_by_head(self._plain.context_tokens(alone)))
        planner = self._with_head.keeping(kept)
        if (layout := planner.for_target(span)) is None or planner.context_tokens(layout) < kept:
            return None
        return planner if planner.token_units(layout) <= HEAD_GAIN * planner.token_units(alone) else None

    @cached_property
    def reach(self) -> bytes:
        """For each layer, how many layers from it on the machine can serve."""
        return bytes(len(self._plain.widest(start)) for start in range(self._num_layers))

    @cached_property
    def profile(self) -> Profile:
        """The costs of the spans within `reach`. They take up to a few seconds for a large model that spills."""
        profile = profile_of(self._estimate, self.reach)
        if self._with_head is None:
            return profile
        count = self._num_layers
        last_plans = (self.plan(range(start, count)) for start in range(count) if start + self.reach[start] == count)
        headless = frozenset(len(plan.layout.span) for plan in last_plans if plan and not plan.has_head)
        return replace(profile, headless_lengths=headless)

    def _estimate(self, span: range) -> SpanEstimate | None:
        if (plan := self.plan(span)) is None:
            return None
        context, units = plan.context, plan.layout.layer_units
        if len(span) == self._num_layers:  # Or a split would look faster only because it buys no surplus.
            units -= (self.head_planner(span) or self._plain).surplus_units(span)
        # What the last spilled layer leaves over jumps up and down, which no short curve can follow. And no split should
        # quantise a KV cache for a surplus of context.
        if plan.layout.spills or (plan.layout.quantises_kv and context < self.workload.max_context):
            context = max(min(context, self.workload.context_length), context_level(context) or context)
        return SpanEstimate(units, context, plan.layout.spills)
