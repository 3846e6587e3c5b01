"""The type of KV cache that the planner last chose for each model, so that a restart can use the prefixes on the disk."""

import logging
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Literal

from dsd_core.errors import StorageFull, UsageError
from dsd_core.network.private_json import read_json, write_json
from dsd_engine.llama_cpp.planning.shared_gpus import held_by_others, without_others
from dsd_engine.loader.memory_planning import machine_at_load, on_machine, with_workload
from dsd_engine.model.interface import Span
from dsd_node.placement.serving_plan import ServingPlan

log = logging.getLogger(__name__)

FILE = "kv-cache-types.json"
MAX_MODELS = 32


@dataclass(frozen=True, slots=True)
class KvTypeChoice:
    model: str
    """The hash of the model's files."""
    layers: tuple[int, int]
    context_length: int
    """The node's `--context-length`. With another one, or with other layers, the planner chooses anew."""
    kv_cache_type: Literal["f16", "q8_0"] = "f16"


@dataclass(frozen=True, slots=True)
class _ChoicesFile:
    version: Literal[1]
    choices: list[KvTypeChoice]


def load_with_last_kv_type(
    load: Callable[[ServingPlan, range], Span], data_dir: Path | None, plan: ServingPlan, layers: range
) -> Span:
    """Load a span, preferring the type of KV cache that it last had, and note the type that it gets. Runs in a thread."""
    if data_dir is None or not plan.sizing.options.may_quantise_kv or plan.planner.parts.quantised is None:
        return load(plan, layers)
    earlier = read_choices(data_dir)
    plain = KvTypeChoice(plan.source.shape.files_hash, (layers.start, layers.stop), plan.sizing.least_context)
    quantised = replace(plain, kv_cache_type="q8_0")
    last_type = next((choice.kv_cache_type for choice in earlier if choice in (plain, quantised)), "")
    workload = replace(plan.planner.workload, last_kv_type=last_type)
    plan = replace(plan, runtime=with_workload(plan.runtime, workload))
    span = load(plan, layers)

    layout = plan.layout_of(span)
    chosen = quantised if layout and layout.quantises_kv else plain
    if chosen not in earlier and not _is_due_to_shortage(plan, span, is_quantised=chosen is quantised):
        others = [choice for choice in earlier if choice.model != chosen.model]
        _write(data_dir / FILE, [chosen, *others][:MAX_MODELS])
    return span


def read_choices(data_dir: Path) -> list[KvTypeChoice]:
    """Return the latest choice for each model, the newest first. They are only preferences, so a damaged file has none."""
    stored = read_json(data_dir / FILE, _ChoicesFile)
    return stored.choices if stored else []


def _write(path: Path, choices: list[KvTypeChoice]) -> None:
    try:
        write_json(path, asdict(_ChoicesFile(1, choices)))
    except (StorageFull, UsageError) as error:
        log.warning("%s", error)


def _is_due_to_shortage(plan: ServingPlan, span: Span, *, is_quantised: bool) -> bool:
    """Return whether the span would have had the other type without a game or the like. That choice must not outlast it."""
    if (machine := machine_at_load(span)) is None or not held_by_others(machine):
        return False
    layout = replace(plan, runtime=on_machine(plan.runtime, without_others(machine))).planner.layout(span.layers)
    return layout is not None and layout.quantises_kv != is_quantised
