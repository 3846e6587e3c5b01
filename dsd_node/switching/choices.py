"""The models that a swarm could switch to: its own, those on this machine, and the catalogue's."""

import os
from collections.abc import Sequence
from dataclasses import dataclass

from dsd_core.backends.model_list import local_models
from dsd_core.hub.catalogue import CATALOGUE
from dsd_core.membership.record import PeerRecord, Role, State, is_same_model
from dsd_core.network.access.founder import latest_order
from dsd_core.network.access.invitation import Anchor
from dsd_core.pipelines.needs import held_models
from dsd_core.pipelines.partition.shortfall import missing_memory
from dsd_core.pipelines.switch.switching import holders
from dsd_node.sizing import Sizing

SWARM, CATALOGUED = "swarm", "catalogue"
CATALOGUE_CACHE_TOKENS = 16_384
"""The tokens of KV cache for which the catalogue states its sizes."""
BUFFER_FACTOR = 1.05
"""Allows for buffers, and for the memory that is left over because a layer cannot be divided."""


@dataclass(frozen=True, slots=True)
class ModelChoice:
    name: str
    """The argument for `dsd use`."""
    title: str
    """The same for display. For a short name it is the hub's name."""
    source: str
    size_bytes: int | None
    fits: bool | None
    """An estimate from the machines' total memory; None if that is unknown."""
    is_current: bool = False
    is_supported: bool = True
    missing_library: str = ""
    """What to install, if it is unsupported only because this machine's llama.cpp is too old."""


def swarm_memory(records: Sequence[PeerRecord]) -> list[int]:
    """Return the memory budget of each machine that would take part in a switch. Without a founder, that is any machine."""
    nodes = [record for record in records if record.role is Role.TARGET and record.state is not State.DRAINING]
    return [record.machine.memory_bytes for record in [each for each in nodes if each.switch is not None] or nodes]


def list_choices(
    records: Sequence[PeerRecord], anchor: Anchor | None, sizing: Sizing, own_memory: int = 0
) -> list[ModelChoice]:
    """List each model once, for a swarm with these records, or else for `own_memory` bytes. It reads the disk, not the network.

    A model fits with one session, since nodes give up spare sessions before they give up layers.
    """
    memory = sum(swarm_memory(records)) or own_memory

    def fits(needed: float | None) -> bool | None:
        if not memory:
            return None
        return needed is not None and BUFFER_FACTOR * needed <= memory

    choices = _served(records, anchor)
    short_names = {entry.hub_name: name for name, entry in CATALOGUE.items()}
    for model in local_models():
        needed, name = model.memory_bytes(sizing.context_length, 1), short_names.get(model.name, model.name)
        missing = model.missing_library() if needed else ""
        supported = bool(needed) and not missing
        choices.append(ModelChoice(name, model.name, model.source, model.size_bytes, fits(needed), False, supported, missing))
    for name, entry in CATALOGUE.items():
        needed = int(1e9 * (entry.file_gigabytes + entry.cache_gigabytes * sizing.context_length / CATALOGUE_CACHE_TOKENS))
        choices.append(ModelChoice(name, entry.hub_name, CATALOGUED, int(1e9 * entry.file_gigabytes), fits(needed)))
    # Models of the swarm are told apart by their hashes, so two of them may have one name.
    listed, unique = set[str](), []
    for choice in choices:
        full_name = CATALOGUE[choice.name].hub_name if choice.name in CATALOGUE else choice.name
        if choice.source == SWARM or full_name not in listed:
            listed.add(full_name)
            unique.append(choice)
    return unique


def _served(records: Sequence[PeerRecord], anchor: Anchor | None) -> list[ModelChoice]:
    order, choices = latest_order(records, anchor), []
    for rank, model in enumerate(held_models(records)):
        is_current = is_same_model(order.current, model) if order else rank == 0
        name = order.current.name if order and is_current else model.names[0]
        sizes = [record.placement.model_bytes for record in holders(records, model) if record.placement.model_bytes]
        missing = missing_memory(records, model)
        fits = None if missing is None else not missing
        title = os.path.basename(name) if os.path.isabs(name) else name
        choices.append(ModelChoice(name, title, SWARM, min(sizes, default=None), fits, is_current))
    return sorted(choices, key=lambda choice: not choice.is_current)
