"""The models that a swarm could switch to: its own, those on this machine, and the catalogue's."""

import math
import os
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from dsd_core.errors import DsdError, NoPeers
from dsd_core.membership.recommendation import recommended_drafter
from dsd_core.membership.record import PeerRecord, is_same_model
from dsd_core.model_settings import ModelSettings
from dsd_core.network.access.founder import latest_order
from dsd_core.network.access.invitation import Anchor
from dsd_core.planning.needs import SwarmModel, held_models, second_models
from dsd_core.planning.partition.shortfall import missing_memory
from dsd_core.planning.switch.switching import holders
from dsd_engine.loader.find import find_model, with_settings, without_settings
from dsd_engine.loader.model_list import LocalModel, local_models
from dsd_engine.loader.siblings import AUTO, short_title
from dsd_engine.loader.stored_headers import open_hub_model
from dsd_engine.model.interface import Model
from dsd_engine.weights.hub.catalogue import CATALOGUE, entry_in
from dsd_engine.weights.hub.names import SHORT_NAMES, HubName
from dsd_node.forecast.machines import SwarmMachine
from dsd_node.forecast.swarm_plan import SwarmPlan, plan_swarm
from dsd_node.forecast.wording import plan_summary
from dsd_node.switching.fit import catalogue_fit, local_fit, surely_spills

SWARM, CATALOGUED = "swarm", "catalogue"


@dataclass(frozen=True, slots=True)
class ModelChoice:
    name: str
    """The argument for `dsd use`."""
    title: str
    """The name for display. For a short name it is the hub's name."""
    source: str
    size_bytes: int | None
    fits: bool | None
    """Whether a switch would be accepted; None if only the switch can tell, or no machine's memory is known."""
    is_current: bool = False
    is_supported: bool = True
    missing_library: str = ""
    """The library to install, if the model is unsupported only because this machine's llama.cpp is too old."""
    drafter: str | None = None
    """The short title of its automatic draft model; "" if only the draft cache drafts for it, and None if that is unknown."""
    draft_head: str = ""
    """The kind of its automatic draft head, or "" if none is known."""
    swarm: SwarmPlan | None = None
    """The model's plan, as in `dsd plan`; None if its header is not stored, so that `fits` is rough."""
    spills: bool = False
    """Whether some of its weights are known to lie in RAM for lack of GPU memory."""

    @property
    def summary(self) -> str:
        """The model's plan in one line, or "" without one."""
        return plan_summary(self.swarm) if self.swarm else ""


def list_choices(
    records: Sequence[PeerRecord], anchor: Anchor | None, machines: Sequence[SwarmMachine], seconds: float = math.inf
) -> list[ModelChoice]:
    """List each model once, for a swarm with these records and these machines. It fetches no model's header.

    A plan takes about a second, and may ask the hub briefly for a draft head that is not stored.
    After `seconds`, the fit of the remaining models stays rough.
    """
    deadline = time.monotonic() + seconds
    local, switching = local_models(), [machine for machine in machines if machine.follows_switches]
    choices = _served(records, anchor, local, machines)
    choices += [_on_this_machine(model, switching) for model in local]
    for name, entry in CATALOGUE.items():
        fits = catalogue_fit(entry, switching) if switching else None
        spills = bool(switching) and fits is not False and surely_spills(entry, switching)
        fits = None if spills and _assumes_ram(switching) else fits
        size_bytes = int(1e9 * entry.file_gigabytes)
        choices.append(ModelChoice(name, entry.hub_name, CATALOGUED, size_bytes, fits, spills=spills))
    choices = _unique([_with_known_drafts(choice, choices) for choice in choices])
    for index, choice in enumerate(choices):
        if choice.source != SWARM and time.monotonic() < deadline:
            choices[index] = _planned(choice, local, machines)
    return choices


def plan_named(name: str, machines: Sequence[SwarmMachine]) -> SwarmPlan:
    """Plan any model as `dsd plan` does. Its header is fetched if it is not stored. Raises DsdError."""
    if not machines:
        raise NoPeers("no machine of the swarm has stated its memory yet", "try again when one serves")
    return plan_swarm(find_model(name), machines)


def _unique(choices: Sequence[ModelChoice]) -> list[ModelChoice]:
    """Models of the swarm are told apart by their hashes, so two of them may have one name."""
    listed, unique = set[str](), []
    for choice in choices:
        full_name = CATALOGUE[choice.name].hub_name if choice.name in CATALOGUE else choice.name
        if choice.source == SWARM or full_name not in listed:
            listed.add(full_name)
            unique.append(choice)
    return unique


def _on_this_machine(model: LocalModel, machines: Sequence[SwarmMachine]) -> ModelChoice:
    name = next((name for name, entry in CATALOGUE.items() if entry.hub_name == model.name), model.name)
    missing = model.missing_library() if model.is_supported else ""
    fits = (model.is_supported and local_fit(model, machines)) if machines else None
    is_supported = model.is_supported and not missing
    drafter, head = model.drafts() if is_supported else (None, "")
    return ModelChoice(name, model.name, model.source, model.size_bytes, fits, False, is_supported, missing, drafter, head)


def _planned(choice: ModelChoice, local: Sequence[LocalModel], machines: Sequence[SwarmMachine]) -> ModelChoice:
    """Replace the rough fit of a model by its plan, if its header is stored."""
    source = _open(choice.title, local) if choice.is_supported and machines else None
    if (plan := _plan(source, machines)) is None:
        return choice
    spills = plan.spilled_bytes > 0
    return replace(choice, fits=None if spills and _assumes_ram(machines) else plan.fits, swarm=plan, spills=spills)


def _assumes_ram(machines: Sequence[SwarmMachine]) -> bool:
    return any(not machine.states_ram for machine in machines)


def _open(name: str, local: Sequence[LocalModel], commit: str = "") -> Model | None:
    """Open a model without the network. A hub name comes before a path, since the catalogue knows draft heads by it."""
    copies = (model.open() for model in local if model.name == name)
    return open_hub_model(name, commit) or next(copies, None)


def _open_served(model: SwarmModel, local: Sequence[LocalModel]) -> Model | None:
    name = model.names[0]
    source = _open(SHORT_NAMES.get(name, name), local, model.revisions.get(name, ""))
    if source is None or not is_same_model(source.shape, without_settings(model)):
        return None
    with suppress(DsdError):
        return with_settings(source, ModelSettings(), [model])
    return None


def _plan(source: Model | None, machines: Sequence[SwarmMachine]) -> SwarmPlan | None:
    with suppress(DsdError, OSError):  # `dsd plan` says what is wrong.
        return plan_swarm(source, machines, is_patient=False) if source and machines else None
    return None


def _with_known_drafts(choice: ModelChoice, choices: Sequence[ModelChoice]) -> ModelChoice:
    """Complete what drafts for a model from its copy on this machine, and from the catalogue's entry for its repository."""
    if not choice.is_supported:
        return choice
    copies = (each for each in choices if choice.name in (each.name, each.title))
    known = [(each.drafter, each.draft_head) for each in (choice, *copies)]
    hub = HubName.parse(SHORT_NAMES.get(choice.name, choice.name))
    if entry := hub and entry_in(hub.repository_id):
        known.append((entry.drafter, entry.head))
    drafter = next((drafter for drafter, _ in known if drafter is not None), None)
    return replace(choice, drafter=drafter, draft_head=next((head for _, head in known if head), ""))


def _served(
    records: Sequence[PeerRecord], anchor: Anchor | None, local: Sequence[LocalModel], machines: Sequence[SwarmMachine]
) -> list[ModelChoice]:
    order, choices = latest_order(records, anchor), []
    for rank, model in enumerate([*held_models(records), *second_models(records)]):
        is_current = is_same_model(order.current, model) if order else rank == 0
        name = order.current.name if order and is_current else model.names[0]
        sizes = [record.placement.model_bytes for record in holders(records, model) if record.placement.model_bytes]
        missing = missing_memory(records, model)
        fits = None if missing is None else not missing
        title = os.path.basename(name) if os.path.isabs(name) else name
        fetched = (record.sharing.drafter for record in holders(records, model) if record.sharing.drafter != AUTO)
        drafter = short_title(next(filter(None, fetched), recommended_drafter(records, model))) or None
        plan = _plan(_open_served(model, local), machines) if is_current else None
        choice = ModelChoice(name, title, SWARM, min(sizes, default=None), fits, is_current, drafter=drafter)
        choices.append(replace(choice, swarm=plan, spills=plan.spilled_bytes > 0) if plan else choice)
    return sorted(choices, key=lambda choice: not choice.is_current)
