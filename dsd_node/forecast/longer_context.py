"""Plans how a running swarm gets a longer context: the cheapest settings, the machines that need them, and their price."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from dsd_core.errors import DsdError, UsageError
from dsd_core.planning.partition.splits import MAX_SEARCHED
from dsd_engine.loader.find import find_model
from dsd_engine.model.interface import Model
from dsd_engine.weights.hub.catalogue import smaller_file_in
from dsd_engine.weights.hub.listing import Listing
from dsd_engine.weights.hub.names import HubName, expand_short_name
from dsd_node.forecast.machines import SwarmMachine
from dsd_node.forecast.swarm_plan import SwarmPlan, plan_swarm

MIN_GAIN = 1.1
"""The factor in speed for which a further setting is worth its trouble."""


@dataclass(frozen=True, slots=True)
class Change:
    """The machines that get each setting, by name."""

    context_length: tuple[str, ...]
    quantised_kv: tuple[str, ...] = ()
    """The machines whose planner may not choose q8_0, because of their settings."""
    all_memory: tuple[str, ...] = ()
    """The machines whose `--memory` is lifted."""


@dataclass(frozen=True, slots=True)
class Remedy:
    change: Change
    plan: SwarmPlan

    @property
    def tokens_per_second(self) -> float:
        return self.plan.tokens_per_second or 0.0


@dataclass(frozen=True, slots=True)
class SmallerFile:
    """A file of the model with fewer bits per weight, and the way to the context with it."""

    name: str
    """The file's name as `dsd use` takes it, with the present model's settings."""
    remedy: Remedy


def cheapest_remedy(source: Model, machines: Sequence[SwarmMachine], tokens: int) -> Remedy | None:
    """Return the fastest way for these machines to a context of `tokens`, or None if they have none. Raises DsdError."""

    def names(needs: Callable[[SwarmMachine], bool]) -> tuple[str, ...]:
        return tuple(machine.name for machine in machines if needs(machine))

    def tried(change: Change) -> Remedy | None:
        plan = _plan_reaching(source, [_changed(machine, change, tokens) for machine in machines], tokens)
        return Remedy(change, plan) if plan else None

    change = Change(names(lambda each: each.resources.context_length < tokens))
    best = tried(change)
    further = {
        "all_memory": names(lambda each: each.resources.unbudgeted_bytes > 0),
        "quantised_kv": names(lambda each: each.resources.kv_cache_type == "f16" and bool(each.resources.gpus)),
    }
    for setting, lacking in further.items():
        other = tried(replace(change, **{setting: lacking})) if lacking else None
        if other and (best is None or other.tokens_per_second >= MIN_GAIN * best.tokens_per_second):
            best, change = other, other.change
    if best is None or len(change.context_length) < 2 or len(machines) > MAX_SEARCHED:
        return best
    for name in change.context_length:
        fewer = tried(replace(best.change, context_length=tuple(each for each in best.change.context_length if each != name)))
        if fewer and fewer.tokens_per_second >= best.tokens_per_second:
            best = fewer
    return best


def smaller_file_remedy(source: Model, machines: Sequence[SwarmMachine], tokens: int) -> SmallerFile | None:
    """Plan a context of `tokens` with the catalogue's smaller file of a model.

    Return None if there is no such file, if the hub does not answer at once, or if that file does not reach the context either.
    """
    hub = HubName.parse(expand_short_name(source.name)) if source.revision else None
    if hub is None or (file := smaller_file_in(hub.repository_id)) is None:
        return None
    name = f"{file}{source.shape.settings}"
    try:
        Listing.find_optional(hub.repository_id).require_hub()  # Reading the header would retry for minutes.
        remedy = cheapest_remedy(find_model(name), machines, tokens)
    except DsdError:
        return None
    return SmallerFile(name, remedy) if remedy else None


def _plan_reaching(source: Model, machines: Sequence[SwarmMachine], tokens: int) -> SwarmPlan | None:
    """Return what the machines come to, if that has `tokens` of context.

    Nodes keep their layers if they can, and that is the price to name. The context must also hold if they later move.
    """
    try:
        kept = plan_swarm(source, machines, is_patient=False)
        if kept.context_length < tokens:
            return None
        if not kept.spilled_bytes:  # Another split would gain little, and its search takes seconds.
            return kept
        moved = plan_swarm(source, [replace(machine, holding=None) for machine in machines], is_patient=False)
    except UsageError:  # The model cannot have a quantised KV cache.
        return None
    may_move = (moved.tokens_per_second or 0.0) > (kept.tokens_per_second or 0.0)
    return None if may_move and moved.context_length < tokens else kept


def _changed(machine: SwarmMachine, change: Change, tokens: int) -> SwarmMachine:
    resources = machine.resources
    if machine.name in change.context_length:
        resources = replace(resources, context_length=tokens)
    if machine.name in change.quantised_kv:
        resources = replace(resources, kv_cache_type="q8_0")
    if machine.name in change.all_memory:
        gpus, more = resources.gpus, resources.unbudgeted_bytes
        if gpus:
            resources = replace(resources, gpus=(replace(gpus[0], budget=gpus[0].budget + more), *gpus[1:]), spill_budget=None)
        else:
            resources = replace(resources, host_budget=(resources.host_budget or 0) + more)
        resources = replace(resources, unbudgeted_bytes=0)
    return replace(machine, resources=resources)
