"""The one answer to what some machines would make of a model. It comes from the nodes' own planner and choice of split."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from statistics import median

from dsd_core.activations.choice import HOME_BANDWIDTH, LAN_ROUND_TRIP, link_row_bytes
from dsd_core.membership.record import is_same_model
from dsd_core.membership.resources import Resources
from dsd_core.planning.drafter_choice import DraftModel, Round, choose_draft_model
from dsd_core.planning.memory.expert_cache import NEEDS_1_0, ExpertCachePlan, plan_expert_cache
from dsd_core.planning.memory.layout import MemoryLayout
from dsd_core.planning.memory.stage_plan import StagePlan
from dsd_core.planning.partition.forecast import LAN_ROUND_TRIP_SECONDS, Machine, forecast, nominal_speed
from dsd_core.planning.partition.members import SpanHolder, Speed
from dsd_core.planning.partition.splits import MAX_SEARCHED, SplitSearch
from dsd_core.planning.switch.switching import can_hold
from dsd_core.wire.orders import MAX_REACH_LAYERS
from dsd_engine.loader.capabilities import with_head_of
from dsd_engine.loader.stated_machine import has_llama_cpp_1_0, head_kind_of
from dsd_engine.model.interface import Model
from dsd_node.draft_head import AUTO
from dsd_node.forecast.machines import SwarmMachine
from dsd_node.forecast.outline import Outline, has_drafter
from dsd_node.forecast.resources import hardware_of
from dsd_node.forecast.speed import PlannedStage, estimate_rate, round_of
from dsd_node.placement.serving_plan import ServingPlan
from dsd_node.placement.shortfall_message import describe_shortfall

MAX_PLANNED = 32
"""The most machines that are planned for. Each takes some time, and a public swarm may have thousands."""


@dataclass(frozen=True, slots=True)
class StageReport:
    machine: str
    layers: tuple[int, int]
    layout: str
    """Where the parts of the span lie, for display."""
    cpu_layers: int
    """The layers that a CPU computes although the machine has a GPU."""
    expert_layers: int
    """The further layers whose experts lie in host memory."""
    spilled_bytes: int
    download_bytes: int
    """The weights that the machine lacks. Of another machine's disk, only the layers that it serves now are known."""
    has_drafter: bool
    expert_cache_bytes: int = 0
    expert_cache_problem: str = ""
    """Why it has no expert cache, although one is asked for."""
    ffn_layers: int = 0
    """The layers on a GPU whose feed-forward weights lie in host memory."""
    kv_cache_type: str = "f16"
    snapshots: int = 0
    """The rejected drafts that its recurrent states can take back without a replay."""
    cells: int = 0
    """The size of its KV cache."""
    sequences: int = 0
    """The sequences that have `snapshots`; 0 without any."""
    pass_rows: int = 0
    drafter: str = ""
    """The automatic draft model that suits the pipeline and fits the machine, or ""."""
    drafts_ahead: bool = False
    """Whether it has the whole model, and a second copy of that draft model for decoding ahead."""


@dataclass(frozen=True, slots=True)
class FasterSetting:
    """A `--context-length` with which fewer weights spill."""

    context_length: int
    machines: tuple[str, ...]
    """The machines that have yet to get that context length."""
    tokens_per_second: float
    spilled_bytes: int


@dataclass(frozen=True, slots=True)
class SwarmPlan:
    """The object `swarm` in the JSON of `dsd plan` and `dsd models`. The rates are estimates, for one short conversation.

    Programs read these fields. `dsd models` has null for a model whose header is not stored.
    """

    fits: bool
    """Whether the `machines` hold the model."""
    machines: list[str]
    assumptions: list[str]
    """The assumed figures of each machine, as far as it was not measured."""
    problem: str = ""
    """Why there are no `stages`: what the machines lack, or that their split cannot be foreseen."""
    stages: tuple[StageReport, ...] = ()
    context_length: int = 0
    """The tokens that one request may have."""
    draft_head: str = ""
    """The kind of the head that the last stage loads, or ""."""
    lacks_memory_for_head: bool = False
    """Whether the model has a head that does not fit."""
    head_problem: str = ""
    """The reason why the model's head could not be read, so that the plan is without it; or ""."""
    has_drafter: bool = False
    """Whether a machine has memory for a draft model."""
    spilled_bytes: int = 0
    """The weights in host memory for lack of GPU memory."""
    download_bytes: int = 0
    """The layers and the head that the machines lack, without a draft model."""
    tokens_per_second: float | None = None
    """The predicted decode speed; None if there are no `stages`."""
    alone_tokens_per_second: float | None = None
    """The rate of the best single machine; None if none holds the model."""
    alone_machine: str = ""
    alone_context_length: int = 0
    alone_spilled_bytes: int = 0
    alone_is_comparable: bool = True
    """Whether the two rates are comparable. They are not if some machines were timed, and the speed of others is assumed."""
    kv_conversion_seconds: float = 0.0
    """The seconds that q8_0 KV caches add to a round, in a conversation that fills the context."""
    faster: FasterSetting | None = None
    """Only `dsd plan` looks for one (`faster_context.py`), and only if weights spill for the default context."""
    round_trip_seconds: float = 0.0
    """The longest round trip between the user and a stage; 0 on a LAN, unless one was stated."""


def plan_swarm(
    source: Model, machines: Sequence[SwarmMachine], draft_head: str = AUTO, *, is_patient: bool = True
) -> SwarmPlan:
    """Plan a model for the machines that hold it or would switch to it. Raises DsdError.

    It reads the headers of the model and its draft head, and computes for up to a few seconds. Unless `is_patient`, the hub
    gets one short attempt for the head.
    """
    return plan_outline(outline_for(source, machines, draft_head, is_patient=is_patient), machines)


def outline_for(source: Model, machines: Sequence[SwarmMachine], draft_head: str, *, is_patient: bool) -> Outline:
    on_gpus = any(machine.resources.gpus for machine in machines)
    return Outline.of(source, draft_head, on_gpus=on_gpus, is_patient=is_patient)


def plan_outline(outline: Outline, machines: Sequence[SwarmMachine]) -> SwarmPlan:
    """Do the same as `plan_swarm` for a model whose headers have been read."""
    machines = _taking_part(outline, machines)
    plans = _plans_of(outline, machines)
    unplanned = SwarmPlan(True, [each.name for each in machines], list(filter(None, map(_assumptions, machines))))
    if not (machines and outline.source.shape.num_layers <= MAX_REACH_LAYERS):
        return replace(unplanned, problem="its split cannot be foreseen")
    members = [SpanHolder(each.name, range(0), Speed(1.0), plan.stage_planner.reach) for each, plan in plans.items()]
    holders, size = [member for member in members if any(member.reach)], plans[machines[0]].size
    pipeline = _present_pipeline(outline, plans)
    if not pipeline and not (holders and can_hold(holders, size)):
        return replace(unplanned, fits=False, problem=describe_shortfall(members, size))
    if not (pipeline := pipeline or _new_pipeline(outline, plans)):
        return replace(unplanned, problem=f"it needs more than {MAX_SEARCHED} machines, whose split cannot be foreseen")

    pipeline, has_head = _settled(outline, pipeline), pipeline[-1].plan.has_head
    stages = tuple(_report(outline, stage) for stage in pipeline)
    context_length = min(stage.plan.context for stage in pipeline)
    planned = replace(
        unplanned,
        stages=stages,
        context_length=context_length,
        draft_head=head_kind_of(outline.with_head) if outline.with_head and has_head else "",
        lacks_memory_for_head=pipeline[-1].serving.with_head is not None and not has_head,
        head_problem=outline.head_problem,
        has_drafter=any(stage.has_drafter for stage in stages),
        spilled_bytes=sum(stage.spilled_bytes for stage in stages),
        download_bytes=sum(stage.download_bytes for stage in stages),
        tokens_per_second=estimate_rate(pipeline),
        kv_conversion_seconds=sum(stage.conversion_seconds(context_length) for stage in pipeline),
        round_trip_seconds=max(stage.machine.user_round_trip for stage in pipeline),
    )
    return _with_best_single_machine(planned, pipeline, outline, plans)


def plan_same_split(outline: Outline, machines: Sequence[SwarmMachine], planned: SwarmPlan) -> list[PlannedStage]:
    """Plan the stages of `planned` for its machines with other settings. Return none if one of them no longer fits."""
    spans = {stage.machine: range(*stage.layers) for stage in planned.stages}
    pipeline = []
    for machine, serving in _plans_of(outline, [each for each in machines if each.name in spans]).items():
        if (plan := serving.stage_planner.plan(spans[machine.name])) is None:
            return []
        pipeline.append(_stage(outline, machine, serving, plan))
    return _settled(outline, sorted(pipeline, key=lambda stage: stage.layout.span.start))


def _settled(outline: Outline, pipeline: list[PlannedStage]) -> list[PlannedStage]:
    """Return the stages once all know whether the last one loads a head, and how long a round takes."""
    if not pipeline[-1].plan.has_head:
        pipeline = [*(_without_head(outline, stage) for stage in pipeline[:-1]), pipeline[-1]]
    round_ = round_of(pipeline)
    return [stage if stage.machine.user_round_trip else _with_sized_drafter(stage, round_) for stage in pipeline]


def _with_sized_drafter(stage: PlannedStage, round_: Round) -> PlannedStage:
    """Plan a stage at the user's with the size of draft model that its node would choose."""
    serving = stage.serving.for_round(round_)
    if not (stage.drafter and serving.drafter_family):
        return stage
    plan = serving.stage_planner.plan(stage.layout.span) or stage.plan
    speed, memory = serving.gpu_bytes_per_second, serving.drafter_memory(plan.layout)
    return PlannedStage(stage.machine, serving, plan, choose_draft_model(serving.drafter_family, round_, speed, memory))


def _taking_part(outline: Outline, machines: Sequence[SwarmMachine]) -> list[SwarmMachine]:
    """Return the machines that count for a model, in their order. Of a large swarm, these are the largest."""
    willing = [each for each in machines if each.follows_switches or _held_span(outline, each)]
    largest = sorted(willing, key=lambda each: -(hardware_of(each.resources).fast_bytes or 0))[:MAX_PLANNED]
    return [each for each in willing if each in largest]


def _plans_of(outline: Outline, machines: Sequence[SwarmMachine]) -> dict[SwarmMachine, ServingPlan]:
    @cache  # Equal machines share one planner, and so its work.
    def plan_on(resources: Resources, has_second_model: bool, is_distant: bool) -> ServingPlan:
        plan = outline.plan_on(resources, has_second_model=has_second_model)
        return plan.across_homes() if is_distant and plan.with_head else plan

    def resources_of(machine: SwarmMachine) -> Resources:
        lacks_snapshots = machine.is_own and not has_llama_cpp_1_0(outline.runtime)
        return replace(machine.resources, lacks_snapshots=machine.resources.lacks_snapshots or lacks_snapshots)

    return {each: plan_on(resources_of(each), each.has_second_model, each.has_distant_peers) for each in machines}


def _with_best_single_machine(
    planned: SwarmPlan, pipeline: Sequence[PlannedStage], outline: Outline, plans: Mapping[SwarmMachine, ServingPlan]
) -> SwarmPlan:
    wholes = ((machine, plan.stage_planner.plan(plan.all_layers)) for machine, plan in plans.items())
    stages = [_stage(outline, machine, plans[machine], whole) for machine, whole in wholes if whole]
    if (best := max(stages, key=lambda stage: estimate_rate([stage]), default=None)) is None:
        return planned
    timed = [_is_timed(stage.machine.resources) for stage in (best, *pipeline)]
    return replace(
        planned,
        alone_tokens_per_second=estimate_rate([best]),
        alone_machine=best.machine.name,
        alone_context_length=best.plan.context,
        alone_spilled_bytes=best.plan.layout.spilled_bytes,
        alone_is_comparable=all(timed) or not any(timed),
    )


def _is_timed(resources: Resources) -> bool:
    """Return whether the speed of a machine's main device was measured."""
    return bool(resources.gpus[0].bytes_per_second if resources.gpus else resources.host_bytes_per_second)


def _present_pipeline(outline: Outline, plans: Mapping[SwarmMachine, ServingPlan]) -> list[PlannedStage]:
    """Return the fastest pipeline of the stages that hold the model already, or none if they form none."""
    stages, members = {}, []
    for machine, plan in plans.items():
        if (span := _held_span(outline, machine)) and (held := plan.stage_planner.plan(span)):
            stages[machine.name] = _stage(outline, machine, plan, held)
            members.append(SpanHolder(machine.name, span, _speed(outline, machine, plan)))
    split = SplitSearch(outline.source.shape.num_layers).fastest(members[:MAX_SEARCHED])
    return [stages[name] for name in split.spans] if split else []


def _new_pipeline(outline: Outline, plans: Mapping[SwarmMachine, ServingPlan]) -> list[PlannedStage]:
    """Return the stages that the largest machines would agree on, or none if they do not suffice."""
    able = [machine for machine, plan in plans.items() if any(plan.stage_planner.reach)]
    largest = {each.name: each for each in sorted(able, key=lambda each: -plans[each].memory)[:MAX_SEARCHED]}
    candidates = []
    for name, machine in largest.items():
        plan = plans[machine]
        candidate = Machine(name, plan.stage_planner, _speed(outline, machine, plan), machine.gpu)
        candidates.append(_with_links(candidate, machine, largest, outline) if machine.has_distant_peers else candidate)
    round_trips = [seconds for each in largest.values() for name, seconds in each.round_trips.items() if name in largest]
    found = forecast(candidates, median(round_trips or [LAN_ROUND_TRIP_SECONDS]))
    stages = ((largest[stage.machine], stage.plan) for stage in (found.stages if found else ()))
    return [_stage(outline, machine, plans[machine], plan) for machine, plan in stages]


def _with_links(candidate: Machine, machine: SwarmMachine, others: Mapping[str, SwarmMachine], outline: Outline) -> Machine:
    """Add the links of a machine with peers in other homes. They count as a node's do before it has measured them."""
    shape = outline.source.shape
    row_bytes = link_row_bytes(shape.hidden_size, shape.quantisation, None, LAN_ROUND_TRIP, 0.0)
    round_trips = {name: seconds for name, seconds in machine.round_trips.items() if name in others}
    row_seconds = {name: row_bytes / HOME_BANDWIDTH for name, seconds in round_trips.items() if seconds >= LAN_ROUND_TRIP}
    return replace(candidate, row_seconds=row_seconds, round_trips=round_trips, has_user=not machine.user_round_trip)


def _speed(outline: Outline, machine: SwarmMachine, plan: ServingPlan) -> Speed:
    return nominal_speed(plan.stage_planner.parts, hardware_of(machine.resources), outline.runtime.head_layers())


def _held_span(outline: Outline, machine: SwarmMachine) -> range | None:
    holding, shape = machine.holding, outline.source.shape
    is_held = holding is not None and is_same_model(holding, shape) and holding.num_layers == shape.num_layers
    return holding.span if holding and is_held else None


def _stage(outline: Outline, machine: SwarmMachine, serving: ServingPlan, plan: StagePlan) -> PlannedStage:
    drafts = outline.drafts_for(machine.resources)
    drafter = drafts.family[0] if drafts.family else DraftModel("", drafts.weights, drafts.memory)
    return PlannedStage(machine, serving, plan, drafter if drafter.weights and has_drafter(serving, plan) else None)


def _without_head(outline: Outline, stage: PlannedStage) -> PlannedStage:
    """Plan an earlier stage as a node does once it knows that the last one loads no head."""
    if stage.serving.with_head is None:
        return stage
    serving = stage.serving.expecting_head(None)
    return _stage(outline, stage.machine, serving, serving.stage_planner.plan(stage.layout.span) or stage.plan)


def _report(outline: Outline, stage: PlannedStage) -> StageReport:
    cache = expected_cache(stage.serving, stage.layout, is_own=stage.machine.is_own)
    machine, layout, span = stage.machine, cache.layout, stage.layout.span
    runtime = outline.runtime
    if outline.with_head and stage.plan.has_head:
        runtime = with_head_of(runtime, outline.with_head)
    is_stored = _held_span(outline, machine) == span or (machine.is_own and runtime.is_stored(span))
    return StageReport(
        machine=machine.name,
        layers=(span.start, span.stop),
        layout=layout.describe(),
        cpu_layers=layout.cpu_layers if layout.spills else 0,
        expert_layers=max(0, layout.host_experts - layout.cpu_layers),
        spilled_bytes=layout.spilled_bytes,
        download_bytes=0 if is_stored else runtime.download_bytes(span),
        has_drafter=stage.drafter is not None,
        expert_cache_bytes=layout.expert_cache_bytes,
        expert_cache_problem=cache.problem,
        ffn_layers=max(0, layout.host_ffn - layout.cpu_layers),
        kv_cache_type="q8_0" if layout.quantises_kv else stage.serving.sizing.options.kv_cache_type,
        snapshots=layout.snapshots,
        cells=layout.tokens,
        sequences=layout.sequences if layout.snapshots else 0,
        pass_rows=layout.pass_rows,
        drafter=stage.drafter.name if stage.drafter else "",
        drafts_ahead=span == stage.serving.all_layers and stage.serving.stage_planner.drafts_ahead,
    )


def _assumptions(machine: SwarmMachine) -> str:
    resources, hardware = machine.resources, hardware_of(machine.resources)
    stated = zip(resources.gpus, hardware.gpus, strict=True)
    speeds = [f"GPU {gpu.bytes_per_second / 1e9:.0f} GB/s" for own, gpu in stated if not own.bytes_per_second]
    if not resources.host_bytes_per_second:
        speeds.append(f"CPU {hardware.host_bytes_per_second / 1e9:.0f} GB/s")
    assumed = ", ".join(filter(None, [*speeds, machine.assumed_memory]))
    return f"{machine.name}: {assumed}" if assumed else ""


def expected_cache(serving: ServingPlan, static: MemoryLayout, *, is_own: bool) -> ExpertCachePlan:
    """Plan the cache of `--expert-cache`. Only of a machine that `is_own` is the release of llama.cpp known."""
    planned = plan_expert_cache(serving.planner, static, serving.sizing.options.expert_cache_bytes)
    if planned.layout.expert_cache_bytes and is_own and not has_llama_cpp_1_0(serving.runtime):
        return ExpertCachePlan(static, NEEDS_1_0)
    return planned
