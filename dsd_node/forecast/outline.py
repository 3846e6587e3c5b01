"""The parts of a model's header that planning needs, and the plan that a node on a stated machine would make of it."""

from dataclasses import dataclass, field, replace

from dsd_core.errors import DsdError
from dsd_core.membership.resources import Resources
from dsd_core.planning.memory.stage_plan import StagePlan
from dsd_engine.loader.capabilities import gguf_architecture
from dsd_engine.loader.shared_models import with_expected_head
from dsd_engine.loader.siblings import AUTO, NO_DRAFTER, DrafterSize, drafter_size
from dsd_engine.loader.stated_machine import runtime_on
from dsd_engine.model.interface import Model, Runtime
from dsd_node.draft_head import OFF
from dsd_node.forecast.resources import hardware_of, sizing_of
from dsd_node.placement.serving_plan import ServingPlan, workload_of


@dataclass(frozen=True, slots=True)
class Outline:
    source: Model
    runtime: Runtime = field(repr=False)
    """The runtime is bound to this machine's CPU, and only gives sizes."""
    with_head: Runtime | None = field(repr=False)
    drafts: DrafterSize
    """The size of its automatic draft model."""
    head_problem: str = ""
    """The reason why its automatic head could not be read, or ""."""

    @classmethod
    def of(cls, source: Model, draft_head: str = AUTO, *, on_gpus: bool = True, is_patient: bool = True) -> "Outline":
        """Read the headers of a model and of the head that `--draft-head` selects. Raises DsdError.

        Unless `is_patient`, the hub gets one short attempt for the head.
        """
        is_gguf = gguf_architecture(source) is not None
        runtime, with_head = source.runtime("cpu", "bf16" if on_gpus and not is_gguf else "auto"), None
        head_problem = ""
        if draft_head == AUTO:
            try:
                with_head = with_expected_head(source, runtime, None, is_patient=is_patient)
            except DsdError as error:  # A node then serves without one.
                head_problem = error.cause
        elif draft_head != OFF:
            with_head = with_expected_head(source, runtime, draft_head)
        return cls(source, runtime, with_head, drafter_size(source, AUTO), head_problem)

    def drafts_for(self, resources: Resources) -> DrafterSize:
        if named := resources.named_drafter_bytes:
            return DrafterSize(named, named)
        return self.drafts if resources.wants_drafter else NO_DRAFTER

    def plan_on(self, resources: Resources, *, has_second_model: bool = False) -> ServingPlan:
        """Return the plan of a node with `resources`. It can load nothing. Raises UsageError if they rule the model out."""
        drafts, hardware = self.drafts_for(resources), hardware_of(resources)
        sizing = replace(sizing_of(resources), second_model="a second model" if has_second_model else None)
        workload = workload_of(self.source, sizing, drafts)
        if resources.named_drafter_bytes:
            workload = replace(workload, is_drafter_named=True, drafter_may_spill=True)
        if resources.unbudgeted_bytes >= workload.drafter_bytes:
            workload = replace(workload, drafter_bytes=0)
        runtime = runtime_on(self.runtime, hardware, sizing.options, workload)
        is_gguf = gguf_architecture(self.source) is not None
        memory = hardware.gpus[0].budget if hardware.gpus and not is_gguf else hardware.fast_bytes
        size = runtime.size(workload.context_length, workload.min_sessions)
        plan = ServingPlan(self.source, runtime, size, memory or 0, sizing=sizing, drafter_bytes=drafts.memory)
        plan = replace(plan, is_drafter_general=drafts.is_general, drafter_family=drafts.family)
        return plan.expecting_head(self.with_head if resources.wants_head else None)


def has_drafter(serving: ServingPlan, stage: StagePlan) -> bool:
    """Return whether a stage has memory for its draft model, within its budget or beside `--memory`."""
    return serving.drafter_memory(stage.layout) > 0
