"""How much memory a swarm still lacks for its model, from its peer records alone."""

from collections.abc import Iterable, Sequence
from dataclasses import replace

from dsd_core.membership.record import ModelIdentity, PeerRecord, is_same_model
from dsd_core.planning.partition.gaps import can_split
from dsd_core.planning.partition.members import SpanHolder, Speed, members_of
from dsd_core.planning.partition.placement import uncovered_layers
from dsd_core.planning.partition.splits import MAX_SEARCHED, SplitSearch

MAX_LAYERS = 255
"""A record with more layers is ignored. No model has that many, and the search would take too long."""


def missing_memory(records: Iterable[PeerRecord], model: ModelIdentity) -> int | None:
    """Return the bytes with which one more machine would complete the model.

    The result is 0 if the present machines suffice, perhaps after loading or moving. It is None if no node states the model's
    size. For a swarm of eight this takes up to 0.1 s.
    """
    targets = (record for record in records if record.is_active_target)
    held = [record for record in targets if is_same_model(record.holding, model) and record.holding.num_layers <= MAX_LAYERS]
    if not held:
        return None
    num_layers = sorted(record.holding.num_layers for record in held)[len(held) // 2]
    held = [record for record in held if record.holding.num_layers == num_layers]
    layers = _missing_layers(members_of(held), num_layers)
    if not layers:
        return 0
    estimates = sorted(layers * each.layer_bytes + each.end_bytes for record in held if (each := record.placement).layer_bytes)
    return estimates[len(estimates) // 2] if estimates else None


def _missing_layers(members: Sequence[SpanHolder], num_layers: int) -> int:
    if len(members) > MAX_SEARCHED:
        if can_split(members, SplitSearch(num_layers)):
            return 0
        return uncovered_layers(num_layers, [member.holding(member.span, num_layers) for member in members])
    # If only one further machine takes time, the fastest split gives it the fewest layers.
    instant = [replace(member, speed=Speed(0.0), round_trips={}, row_seconds={}, profile=None) for member in members]
    further = SpanHolder("", range(0), Speed(1.0), bytes([num_layers] * num_layers))
    split = SplitSearch(num_layers).fastest([*instant, further])
    assert split is not None, "the further machine can serve the whole model"
    return len(split.spans.get(further.peer, ()))
