"""The words for a `SwarmPlan`: a few labelled lines for `dsd plan` and `dsd use`, and one line for lists of models."""

from dsd_core.planning.partition.splits import MAX_SEARCHED
from dsd_core.sizes import format_bytes
from dsd_engine.loader.siblings import short_title
from dsd_node.forecast.swarm_plan import StageReport, SwarmPlan

LABEL_WIDTH = 12
TIE = 1.25
"""The error of the estimate. A single machine within this factor of the swarm may be as fast."""


def plan_lines(plan: SwarmPlan) -> list[str]:
    """Return the rows of a plan as lines, each with its label in the first columns or else indented by as much."""
    labelled = (("" if index else label, text) for label, texts in plan_rows(plan).items() for index, text in enumerate(texts))
    return [f"{label:{LABEL_WIDTH}}{text}" for label, text in labelled]


def plan_rows(plan: SwarmPlan) -> dict[str, list[str]]:
    """Return the statements of a plan by their labels."""
    rows = {"split": [plan.problem if plan.fits else f"it does not fit: {plan.problem}"]}
    if plan.stages:
        unused = [name for name in plan.machines if name not in {stage.machine for stage in plan.stages}]
        rows = {
            "split": [*(f"{stage.machine}: {stage.layout}" for stage in plan.stages), *_unused(unused)],
            "spills": [_spills(plan)],
            **_expert_caches(plan),
            "drafts": [_drafts(plan), *_drafter_sizes(plan)],
            "context": [f"{plan.context_length:,} tokens", *_quantised_caches(plan)],
            "download": [_download(plan), *_downloads_of_spares(plan, unused)],
            "estimate": [_speed(plan), *_verdict(plan)],
            **({"faster": [describe_faster(plan)]} if plan.faster else {}),
        }
    return rows | {"assumes": plan.assumptions[:MAX_SEARCHED]} if plan.assumptions else rows


def plan_summary(plan: SwarmPlan) -> str:
    if not plan.stages:
        return plan.problem
    split = " and ".join(f"{stage.layers[0]}:{stage.layers[1]} on {stage.machine}" for stage in plan.stages)
    spills = f"{format_bytes(plan.spilled_bytes)} spill into RAM" if plan.spilled_bytes else "nothing spills"
    head = f"{plan.draft_head} head" if plan.draft_head else "its head is unknown" if plan.head_problem else "no head"
    download = f"{format_bytes(plan.download_bytes)} to download" if plan.download_bytes else "no download"
    return f"{split}; {spills}; {head}; context {plan.context_length:,}; {download}; estimate: {_speed(plan)}"


def describe_faster(plan: SwarmPlan) -> str:
    """Name the setting with which a plan is faster, or return "" if it has none."""
    if (faster := plan.faster) is None:
        return ""
    where = f" on {' and '.join(faster.machines)}" if len(plan.machines) > 1 else ""
    rates = f"about {format_rate(faster.tokens_per_second)} tokens/s instead of {format_rate(plan.tokens_per_second or 0.0)}"
    spills = f"{format_bytes(faster.spilled_bytes)} of weights" if faster.spilled_bytes else "no weights"
    return f"`dsd up --context-length {faster.context_length}`{where} gives {rates}, with {spills} in RAM"


def projector_place(plan: SwarmPlan) -> str:
    """Say where a gateway encodes images once the KV caches have taken their memory."""
    lenders = " and ".join(stage.machine for stage in plan.stages if stage.has_drafter)
    in_drafters = f", in the draft model's on {lenders}" if lenders else ""
    return f"in the GPU memory that the KV cache leaves{in_drafters}, or else on the CPU"


def count_of(number: int, noun: str) -> str:
    return f"1 {noun}" if number == 1 else f"{number} {noun}s"


def _unused(names: list[str]) -> list[str]:
    if len(names) > 2:
        return [f"{len(names)} further machines: not needed"]
    return [f"{name}: not needed" for name in names]


def _spills(plan: SwarmPlan) -> str:
    if not plan.spilled_bytes:
        return "nothing"
    counts = {
        "{} that a CPU computes": sum(each.cpu_layers for each in plan.stages),
        "the feed-forward weights of {}": sum(each.ffn_layers for each in plan.stages),
        "the experts of {}": sum(each.expert_layers for each in plan.stages),
    }
    parts = [phrase.format(count_of(layers, "layer")) for phrase, layers in counts.items() if layers > 0]
    weights = f"{format_bytes(plan.spilled_bytes)} of weights into RAM: {' and '.join(parts)}"
    return f"{weights}; the split's host memory also counts buffers"


def _quantised_caches(plan: SwarmPlan) -> list[str]:
    if not (names := [stage.machine for stage in plan.stages if stage.kv_cache_type == "q8_0"]):
        return []
    milliseconds = round(1000 * plan.kv_conversion_seconds)
    price = f", which adds up to {milliseconds} ms to a round as the context fills" if milliseconds else ""
    return [f"with a q8_0 KV cache on {' and '.join(names)}{price}"]


def _expert_caches(plan: SwarmPlan) -> dict[str, list[str]]:
    """Return the row of `--expert-cache`, if a machine has that option."""
    lines = []
    for stage in plan.stages:
        if stage.expert_cache_bytes:
            lines.append(f"{stage.machine}: a cache of {format_bytes(stage.expert_cache_bytes)}, which the estimate leaves out")
        elif stage.expert_cache_problem:
            lines.append(f"{stage.machine}: no cache: {stage.expert_cache_problem}")
    return {"experts": lines} if lines else {}


def _drafts(plan: SwarmPlan) -> str:
    drafting = " and ".join(stage.machine for stage in plan.stages if stage.has_drafter)
    sources = [f"the {plan.draft_head} head"] if plan.draft_head else []
    if drafting:
        sources.append(f"a draft model on {drafting}")
    drafts = ", and ".join(sources) or "only the draft cache"
    if plan.head_problem:
        return f"{drafts}; the model's head is left out of this plan, because {plan.head_problem}"
    return f"{drafts}; the model's head does not fit" if plan.lacks_memory_for_head else drafts


def _drafter_sizes(plan: SwarmPlan) -> list[str]:
    """Name the draft models of a plan for a distance, on which their sizes depend."""
    sizes = [f"{short_title(stage.drafter)} on {stage.machine}" for stage in plan.stages if stage.drafter]
    if not (sizes and plan.round_trip_seconds):
        return []
    choice = " and ".join(sizes)
    if len(plan.stages) == 1:
        lacking = " for its own user; no second copy fits, with which it would decode ahead faster"
        choice += ", which decodes ahead" if plan.stages[0].drafts_ahead else lacking
    return [f"at a round trip of {1000 * plan.round_trip_seconds:.0f} ms: {choice}"]


def _download(plan: SwarmPlan) -> str:
    def share(stage: StageReport) -> str:
        return f"{format_bytes(stage.download_bytes)} for {stage.machine}"

    fetching = [stage for stage in plan.stages if stage.download_bytes]
    if len(fetching) < 2:
        return share(fetching[0]) if fetching else "nothing"
    return f"{format_bytes(plan.download_bytes)}: {', '.join(map(share, fetching))}"


def _downloads_of_spares(plan: SwarmPlan, unused: list[str]) -> list[str]:
    if not (unused and plan.download_bytes):
        return []
    return ["a machine that is not needed may download layers too, to serve further requests"]


def _speed(plan: SwarmPlan) -> str:
    assert plan.tokens_per_second is not None
    speed = f"about {format_rate(plan.tokens_per_second)} tokens/s"
    if plan.alone_tokens_per_second is None:
        return f"{speed}, and no machine holds it alone"
    if [stage.machine for stage in plan.stages] == [plan.alone_machine]:
        return f"{speed}, on one machine"
    if not plan.alone_is_comparable:
        return speed
    return f"{speed}, and {format_rate(plan.alone_tokens_per_second)} on {plan.alone_machine} alone"


def _verdict(plan: SwarmPlan) -> list[str]:
    """Say so if the further machines add no speed."""
    if len(plan.stages) == 1 or not plan.alone_is_comparable or not one_machine_is_as_fast(plan):
        return []
    spills = f" and {format_bytes(plan.alone_spilled_bytes)} in RAM" if plan.alone_spilled_bytes > 0 else ""
    return [f"so that machine alone may be as fast, with a context of {plan.alone_context_length:,} tokens{spills}"]


def one_machine_is_as_fast(plan: SwarmPlan) -> bool:
    return TIE * (plan.alone_tokens_per_second or 0.0) >= (plan.tokens_per_second or 0.0) > 0


def format_rate(tokens_per_second: float) -> str:
    return f"{tokens_per_second:.0f}" if tokens_per_second >= 3 else f"{tokens_per_second:.1f}"
