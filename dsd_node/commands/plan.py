"""`dsd-node plan`: whether a model is supported, its memory, and a swarm's plan for it, from its header and tokenizer alone."""

import json
from collections.abc import Sequence, Set
from dataclasses import asdict, dataclass, replace
from typing import Any

from dsd_core.errors import DsdError
from dsd_core.sizes import format_bytes
from dsd_engine.chat.support import FormatSupport
from dsd_engine.llama_cpp.projector.source import image_support
from dsd_engine.loader.capabilities import gguf_architecture, with_draft_head
from dsd_engine.loader.find import find_pinned, find_wanted, left_out
from dsd_engine.loader.model_checks import ModelChecks, check_model
from dsd_engine.model.interface import Model
from dsd_node.commands.plan_options import PlanningHome
from dsd_node.draft_head import AUTO, OFF
from dsd_node.forecast.faster_context import plan_with_faster_setting, with_faster_setting
from dsd_node.forecast.machines import SwarmMachine, at_distance, parse_machines, this_machine
from dsd_node.forecast.outline import Outline
from dsd_node.forecast.swarm_plan import SwarmPlan, expected_cache, outline_for
from dsd_node.forecast.wording import LABEL_WIDTH, plan_lines, projector_place
from dsd_node.placement.serving_plan import ServingPlan, plan_serving
from dsd_node.sizing import Sizing

CONTEXT_LENGTHS = (4096, 8192, 32_768, 131_072)
"""The context lengths to list, besides the requested one and the model's maximum."""
DEVICE_FLAGS = frozenset({"--memory", "--device"})
"""The flags that describe one machine. With them, the plan is not the running swarm's."""
SIZING_FLAGS = frozenset({"--context-length", "--sessions", "--kv-cache-type", "--cpu-moe", "--expert-cache", "--swa-full"})
UNDERSTOOD = {True: "understood", False: "not understood", None: "no format of its own"}


@dataclass(frozen=True, slots=True)
class Estimate:
    """The model's memory at one context length."""

    context_length: int
    kv_cache_bytes: int
    total_bytes: int
    """Device memory for the whole model on one machine: weights, KV cache and buffers."""
    host_bytes: int
    """Host memory that is needed beside a GPU."""
    layers: tuple[int, int] | None
    """The widest span that fits this machine; None if none does."""
    machines: int | None
    """How many such machines hold the model; None if some part fits none."""
    spans: list[tuple[int, int]]
    layout: str
    """Where the parts of the widest span lie; "" if none fits."""
    request_tokens: int
    """The longest request that the widest span leaves memory for."""


@dataclass(frozen=True, slots=True)
class Summary:
    """The part of the report that does not concern this machine's memory."""

    model: str
    quantisation: str
    support: str
    chat: FormatSupport
    tools: FormatSupport
    images: FormatSupport
    sampling: str
    """The sampling parameters of requests that set none, and where they come from."""
    left_out: list[str]
    num_layers: int
    max_context_length: int
    context_cap: str
    """Why the plan has less than the context that `--context-length` asks for, or ""."""
    swarm: SwarmPlan
    """The plan for the machines of `--machines`, or else of the running swarm, or else for this one alone."""


@dataclass(frozen=True, slots=True)
class MachineSummary:
    """How this machine would hold the model. The JSON has these fields beside those of `Summary`."""

    device: str
    memory_bytes: int
    host_memory_bytes: int
    """The further memory into which layers may spill."""
    sessions: int
    min_sessions: int
    """The sessions that the layers that fit are sure to leave memory for."""
    context_length: int
    draft_head_bytes: int
    """A draft head's memory on the last stage at `context_length`. The estimates leave it out, since it is optional."""
    estimates: list[Estimate]


def print_plan(
    model: str | None,
    device: str,
    dtype: str,
    memory: int | None,
    sizing: Sizing,
    draft_head: str,
    *,
    as_json: bool,
    machines: str | None = None,
    round_trip_ms: int | None = None,
    home: PlanningHome | None = None,
) -> None:
    """Print the report for a model. Raises UnsupportedModel, with the reason, if it cannot be served."""
    home = home or PlanningHome()
    under_dsd_up = replace(sizing, drafter=AUTO if home.wants_drafter else None)
    imagined = [] if machines is None else parse_machines(machines, under_dsd_up)
    if imagined and not as_json:
        print(_text_for_imagined(_find(model), _apart(imagined, round_trip_ms), sizing, draft_head), flush=True)
        return
    running = [] if imagined or home.typed_flags & DEVICE_FLAGS else home.running_machines()
    plan = _plan_beside_own_node(model, running, sizing) or plan_serving(model, device, dtype, memory, [], sizing=sizing)
    checks = check_model(plan.source, plan.runtime, sizing.options)
    running = [_with_flags(machine, sizing, home.typed_flags) for machine in running]
    planned = _apart(imagined or running or [this_machine(device, memory, under_dsd_up)], round_trip_ms)
    summary = _summary(plan, checks, plan_with_faster_setting(plan.source, planned, draft_head), sizing)
    here = _machine_report(plan, sizing, draft_head)
    print(json.dumps(asdict(summary) | asdict(here)) if as_json else _text(summary, here, is_running=bool(running)), flush=True)


def _apart(machines: list[SwarmMachine], round_trip_ms: int | None) -> list[SwarmMachine]:
    return machines if round_trip_ms is None else at_distance(machines, round_trip_ms / 1000)


def _find(model: str | None) -> Model:
    return find_pinned(model, []) if model else find_wanted(None)


def _text_for_imagined(source: Model, machines: Sequence[SwarmMachine], sizing: Sizing, draft_head: str) -> str:
    """Return the report for `--machines`. It says nothing of this machine, whose devices are therefore not timed."""
    outline = outline_for(source, machines, draft_head, is_patient=True)
    plan = outline.plan_on(machines[0].resources)
    checks = check_model(source, plan.runtime, sizing.options)
    summary = _summary(plan, checks, with_faster_setting(outline, machines), sizing)
    heading = f"With `dsd up` on {' and '.join(summary.swarm.machines)}:"
    return "\n".join([*_model_lines(summary), "", heading, *_swarm_lines(summary)])


def _plan_beside_own_node(model: str | None, running: Sequence[SwarmMachine], sizing: Sizing) -> ServingPlan | None:
    """Plan for the memory that this machine's running node has had, and would free. Return None if there is no such node."""
    if (own := next((machine for machine in running if machine.is_own), None)) is None:
        return None
    source = _find(model)
    if gguf_architecture(source) is None:
        return None
    own = _with_flags(own, sizing, SIZING_FLAGS)
    return Outline.of(source, OFF).plan_on(replace(own.resources, wants_drafter=False))


def _with_flags(machine: SwarmMachine, sizing: Sizing, flags: Set[str]) -> SwarmMachine:
    """Return a machine with the values that `sizing` has for some of SIZING_FLAGS."""
    changes: dict[str, dict[str, Any]] = {
        "--context-length": {"context_length": sizing.context_length or 0},
        "--sessions": {"sessions": sizing.sessions, "min_sessions": sizing.min_sessions},
        "--kv-cache-type": {"kv_cache_type": sizing.options.kv_setting},
        "--cpu-moe": {"cpu_moe": sizing.options.cpu_moe},
        "--expert-cache": {"expert_cache_bytes": sizing.options.expert_cache_bytes},
        "--swa-full": {"swa_full": sizing.options.swa_full},
    }
    for flag in flags & SIZING_FLAGS:  # With other options, it may not keep its layers.
        machine = replace(machine, resources=replace(machine.resources, **changes[flag]), holding=None)
    return machine


def _summary(plan: ServingPlan, checks: ModelChecks, swarm: SwarmPlan, sizing: Sizing) -> Summary:
    shape = plan.source.shape
    return Summary(
        model=plan.source.name,
        quantisation=shape.quantisation or plan.runtime.dtype.value,
        support=_support(plan),
        chat=checks.chat,
        tools=checks.tools,
        images=image_support(plan.source),
        sampling=checks.sampling,
        left_out=left_out(plan.source),
        num_layers=shape.num_layers,
        max_context_length=shape.max_positions,
        context_cap=_context_cap(sizing.context_length, shape.max_positions, swarm),
        swarm=swarm,
    )


def _context_cap(asked: int | None, model_limit: int, swarm: SwarmPlan) -> str:
    if asked is None:
        return ""
    if swarm.stages and swarm.context_length < min(asked, model_limit):
        return f"{asked:,} tokens were asked for, but the machines' plan has only {swarm.context_length:,}"
    if model_limit < asked:
        return f"{asked:,} tokens were asked for, but the model has only {model_limit:,}"
    return ""


def _machine_report(plan: ServingPlan, sizing: Sizing, draft_head: str) -> MachineSummary:
    shape, hardware = plan.source.shape, plan.planner.hardware
    lengths = {min(length, shape.max_positions) for length in (*CONTEXT_LENGTHS, sizing.least_context, shape.max_positions)}
    chosen = min(sizing.least_context, shape.max_positions)
    return MachineSummary(
        device=plan.runtime.device,
        memory_bytes=plan.memory,
        host_memory_bytes=(hardware.total_bytes or 0) - (hardware.fast_bytes or 0) if hardware.total_bytes else 0,
        sessions=sizing.sessions,
        min_sessions=sizing.min_sessions,
        context_length=chosen,
        draft_head_bytes=_draft_head_bytes(plan, draft_head, chosen, sizing.sessions),
        estimates=[_estimate(plan, length, sizing.sessions) for length in sorted(lengths)],
    )


def _support(plan: ServingPlan) -> str:
    count, refused = len(plan.all_layers), plan.size.refused
    borders = sum(range(layer) not in refused and range(layer, count) not in refused for layer in range(1, count))
    where = "any layer" if borders == count - 1 else f"{borders} of {count - 1} layer boundaries"
    splits = f"can be split at {where}" if borders else "cannot be split"
    if (architecture := gguf_architecture(plan.source)) is None:
        return f"yes, on PyTorch; it {splits}"
    if not architecture.is_listed:
        return f"untested: {architecture.name} is served unsplit, if it passes a self-test with its weights"
    return f"yes, {architecture.name} on llama.cpp; it {splits}"


def _estimate(plan: ServingPlan, length: int, sessions: int) -> Estimate:
    size, whole = plan.runtime.size(length, sessions), plan.all_layers
    planner = plan.planner.for_context(length)
    reach = [planner.widest(start) for start in whole]
    widest, pipeline = max(reach, key=len), _shortest_pipeline(reach, size.refused)
    layout = planner.layout(widest) if widest else None
    host_bytes = plan.runtime.parts().host_bytes(length, sessions, experts_on_host=planner.hardware.experts_on_host)
    return Estimate(
        context_length=length,
        kv_cache_bytes=sum(size.layers) - sum(plan.runtime.size(0).layers),
        total_bytes=size.span_bytes(whole),
        host_bytes=host_bytes if planner.hardware.gpus else 0,
        layers=(widest.start, widest.stop) if widest else None,
        machines=len(pipeline) or None,
        spans=[(span.start, span.stop) for span in pipeline],
        layout=expected_cache(plan, layout, is_own=True).layout.describe() if layout else "",
        request_tokens=planner.context_tokens(layout) if layout else 0,
    )


def _shortest_pipeline(reach: Sequence[range], refused: Set[range]) -> list[range]:
    """Return the spans of the fewest machines that hold the model, given the widest span from each layer; empty if none do."""
    rests: dict[int, list[range]] = {len(reach): []}
    for start in reversed(range(len(reach))):
        spans = (span for stop in rests if stop <= reach[start].stop and (span := range(start, stop)) not in refused)
        if pipelines := [[span, *rests[span.stop]] for span in spans]:
            rests[start] = min(pipelines, key=len)
    return rests.get(0, [])


def _draft_head_bytes(plan: ServingPlan, name: str, length: int, sessions: int) -> int:
    try:
        drafting = None if name == OFF else with_draft_head(plan.source, plan.runtime, None if name == AUTO else name)
    except DsdError:
        if name == AUTO:  # a node then serves without one
            return 0
        raise
    with_head, without = (each.size(length, sessions) for each in (drafting or plan.runtime, plan.runtime))
    return with_head.span_bytes(plan.all_layers) - without.span_bytes(plan.all_layers)


def _text(summary: Summary, here: MachineSummary, *, is_running: bool) -> str:
    lines = [*_model_lines(summary), *_memory_lines(here), "", *_table(here), ""]
    if is_running:
        return "\n".join([*lines, "On the running swarm:", *_swarm_lines(summary)])
    alone = "With `dsd up` on this machine alone (--machines 16+12 plans for two PCs):"
    return "\n".join([*lines, alone, *_swarm_lines(summary), "", _layers_advice(here)])


def _swarm_lines(report: Summary) -> list[str]:
    lines = plan_lines(report.swarm)
    if report.images.understood and report.swarm.stages:
        lines.append(f"{'projector':{LABEL_WIDTH}}{projector_place(report.swarm)}")
    return lines


def _model_lines(report: Summary) -> list[str]:
    return [
        f"model       {report.model} ({report.quantisation}), {report.num_layers} layers",
        f"supported   {report.support}",
        f"chat        {UNDERSTOOD[report.chat.understood]}: {report.chat.detail}",
        f"tools       {UNDERSTOOD[report.tools.understood]}: {report.tools.detail}",
        f"images      {'yes' if report.images.understood else 'no'}: {report.images.detail}",
        f"sampling    {report.sampling}",
        *(f"left out    {part}" for part in report.left_out),
        *([f"capped      {report.context_cap}"] if report.context_cap else []),
    ]


def _memory_lines(report: MachineSummary) -> list[str]:
    sessions = f"{report.sessions} sessions" if report.sessions > 1 else "1 session"
    fewer = "; layers that fit need only one" if report.min_sessions < report.sessions else ""
    spill = f", and {format_bytes(report.host_memory_bytes)} of host memory" if report.host_memory_bytes else ""
    lines = [
        f"memory      {format_bytes(report.memory_bytes)} on {report.device}{spill}",
        f"KV cache    for {sessions} at the full context length (--sessions){fewer}",
    ]
    if report.draft_head_bytes:
        lines.append(f"draft head  {format_bytes(report.draft_head_bytes)} more on the last stage")
    return lines


def _table(report: MachineSummary) -> list[str]:
    rows = [["context", "KV cache", "in all", "host besides", "layers that fit", "such machines"]]
    for each in report.estimates:
        layers = f"{len(range(*each.layers))} ({each.layers[0]}:{each.layers[1]})" if each.layers else "none"
        sizes = map(format_bytes, (each.kv_cache_bytes, each.total_bytes, each.host_bytes))
        rows.append([f"{each.context_length:,}", *sizes, layers, str(each.machines or "-")])
    if not any(each.host_bytes for each in report.estimates):
        rows = [row[:3] + row[4:] for row in rows]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["   ".join(map(str.rjust, row, widths)) for row in rows]


def _layers_advice(report: MachineSummary) -> str:
    """Name the spans of the fewest machines like this one that hold the model."""
    chosen = next(each for each in report.estimates if each.context_length == report.context_length)
    advice = f"--layers {', '.join(f'{start}:{stop}' for start, stop in chosen.spans)}"
    if not chosen.spans:
        advice = "a part of the model is too large for this machine; try fewer --sessions or a smaller quantisation"
    return f"at --context-length {report.context_length}: {advice}"
