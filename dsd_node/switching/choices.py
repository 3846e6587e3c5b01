"""The models that a swarm could switch to: its own, those on this machine, and the catalogue's."""

import os
from collections.abc import Sequence
from dataclasses import dataclass, replace

from dsd_core.backends.model_list import local_models
from dsd_core.backends.siblings import AUTO, short_title
from dsd_core.hub.catalogue import CATALOGUE, entry_in
from dsd_core.hub.names import SHORT_NAMES, HubName
from dsd_core.membership.recommendation import recommended_drafter
from dsd_core.membership.record import PeerRecord, Role, State, is_same_model
from dsd_core.network.access.founder import latest_order
from dsd_core.network.access.invitation import Anchor
from dsd_core.pipelines.needs import held_models, second_models
from dsd_core.pipelines.partition.shortfall import missing_memory
from dsd_core.pipelines.switch.switching import holders
from dsd_node.sizing import Sizing
from dsd_node.switching.fit import catalogue_fit, local_fit

SWARM, CATALOGUED = "swarm", "catalogue"
MAX_SPILL_BYTES = 128 << 30
"""The host memory that a desktop may have. A GPU's node can spill layers into it, but its record states only the GPU's."""


@dataclass(frozen=True, slots=True)
class ModelChoice:
    name: str
    """The argument for `dsd use`."""
    title: str
    """The same for display. For a short name it is the hub's name."""
    source: str
    size_bytes: int | None
    fits: bool | None
    """Whether a switch would be accepted; None if only the switch can tell, or no machine's memory is known."""
    is_current: bool = False
    is_supported: bool = True
    missing_library: str = ""
    """What to install, if it is unsupported only because this machine's llama.cpp is too old."""
    drafter: str | None = None
    """The short title of its automatic draft model; "" if only recall drafts for it, and None if that is unknown."""
    draft_head: str = ""
    """The kind of its automatic draft head, or "" if none is known."""


def swarm_memory(records: Sequence[PeerRecord]) -> list[int]:
    """Return the memory budget of each machine that would take part in a switch. Without a founder, that is any machine."""
    firsts = (record for record in records if not record.is_second)
    nodes = [record for record in firsts if record.role is Role.TARGET and record.state is not State.DRAINING]
    return [record.machine.memory_bytes for record in [each for each in nodes if each.switch is not None] or nodes]


def list_choices(
    records: Sequence[PeerRecord], anchor: Anchor | None, sizing: Sizing, own_memory: int = 0
) -> list[ModelChoice]:
    """List each model once, for a swarm with these records, or else for `own_memory` bytes. It reads the disk, not the network.

    A model fits with one session, since nodes give up spare sessions before they give up layers.
    """
    budgets = swarm_memory(records) if any(swarm_memory(records)) else [own_memory]
    spill = MAX_SPILL_BYTES * sum(bool(record.machine.gpu) for record in records if not record.is_second)

    def judged(fits: bool | None, size_bytes: int) -> bool | None:
        may_spill = spill and size_bytes <= sum(budgets) + spill
        return None if not any(budgets) or (fits is False and may_spill) else fits

    choices = _served(records, anchor)
    short_names = {entry.hub_name: name for name, entry in CATALOGUE.items()}
    for model in local_models():
        name, missing = short_names.get(model.name, model.name), model.missing_library() if model.is_supported else ""
        fits = judged(model.is_supported and local_fit(model, budgets, sizing.context_length), model.size_bytes)
        supported = model.is_supported and not missing
        choice = ModelChoice(name, model.name, model.source, model.size_bytes, fits, False, supported, missing)
        drafter, head = model.drafts() if supported else (None, "")
        choices.append(replace(choice, drafter=drafter, draft_head=head))
    for name, entry in CATALOGUE.items():
        size_bytes = int(1e9 * entry.file_gigabytes)
        fits = judged(catalogue_fit(entry, budgets, sizing.context_length), size_bytes)
        choices.append(ModelChoice(name, entry.hub_name, CATALOGUED, size_bytes, fits))
    choices = [_with_known_drafts(choice, choices) for choice in choices]
    # Models of the swarm are told apart by their hashes, so two of them may have one name.
    listed, unique = set[str](), []
    for choice in choices:
        full_name = CATALOGUE[choice.name].hub_name if choice.name in CATALOGUE else choice.name
        if choice.source == SWARM or full_name not in listed:
            listed.add(full_name)
            unique.append(choice)
    return unique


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


def _served(records: Sequence[PeerRecord], anchor: Anchor | None) -> list[ModelChoice]:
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
        choices.append(ModelChoice(name, title, SWARM, min(sizes, default=None), fits, is_current, drafter=drafter))
    return sorted(choices, key=lambda choice: not choice.is_current)
