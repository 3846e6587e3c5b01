"""Queries over peer records: the models that a swarm serves, and the layers that each peer holds."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median

from dsd_core.membership.orders import OrderedModel
from dsd_core.membership.record import Holding, PeerRecord, State, is_same_model
from dsd_core.planning.partition.flow import HeldSpan
from dsd_core.planning.partition.placement import LayerClaim, uncovered_layers

DEFAULT_LAYER_SECONDS = 0.001
"""The assumed seconds per frame and layer until a peer has measured them. Only its ratio to other costs matters."""


@dataclass(frozen=True, slots=True)
class SwarmModel:
    """The model that a swarm serves."""

    manifest_hash: str
    names: tuple[str, ...]
    """The names that peers use for the model, most frequent first. Some may be local paths on those peers."""
    dtype: str
    """The compute dtype of most peers. All stages of a lane must use the same one."""
    fingerprint: str = ""
    """The model's fingerprint, or "" if no peer advertises one."""
    revisions: Mapping[str, str] = field(default_factory=dict, hash=False)
    """The commit that most peers serve under each name of a hub model."""
    settings: str = ""
    """The model's settings, as in `Holding`."""


def ordered_model(model: OrderedModel) -> SwarmModel:
    """Describe the model of a founder's order as if peers served it."""
    revisions = {model.name: model.revision} if model.revision else {}
    return SwarmModel(model.manifest_hash, (model.name,), model.dtype, model.fingerprint, revisions, model.settings)


def wanted_model(records: Iterable[PeerRecord]) -> SwarmModel | None:
    """Return the target model that the most peers serve or are loading, or None if there is none."""
    return next(iter(held_models(records)), None)


def served_models(records: Sequence[PeerRecord]) -> list[SwarmModel]:
    """Return the target models whose layers are all served or being loaded, the one with the most peers first.

    If no model is fully covered, return the partly covered ones.
    """
    found = held_models(records)
    return [model for model in found if _is_covered(model, records)] or found


def held_models(records: Iterable[PeerRecord]) -> list[SwarmModel]:
    """Return every target model that peers other than second nodes hold a part of, the one with the most peers first."""
    return _models_of(record for record in records if not record.is_second)


def second_models(records: Sequence[PeerRecord]) -> list[SwarmModel]:
    """Return the models that only second nodes serve or load. Nobody gets one of these without naming it."""
    seconds = _models_of(record for record in records if record.is_second)
    held = held_models(records) if seconds else []
    return [model for model in seconds if not any(is_same_model(model, each) for each in held)]


def _models_of(records: Iterable[PeerRecord]) -> list[SwarmModel]:
    """Peers without a fingerprint are counted with the most common fingerprint of their manifest."""
    by_manifest: defaultdict[str, list[Holding]] = defaultdict(list)
    for record in (each for each in records if each.is_active_target):
        by_manifest[record.holding.manifest_hash].append(record.holding)
    groups: defaultdict[tuple[str, str], list[Holding]] = defaultdict(list)
    for manifest_hash, holdings in by_manifest.items():
        usual = next(iter(_most_frequent(holding.fingerprint for holding in holdings if holding.fingerprint)), "")
        for holding in holdings:
            groups[manifest_hash, holding.fingerprint or usual].append(holding)
    return [_summary(*key, groups[key]) for key in sorted(groups, key=lambda key: (-len(groups[key]), key))]


def _summary(manifest_hash: str, fingerprint: str, holdings: Sequence[Holding]) -> SwarmModel:
    commits: defaultdict[str, list[str]] = defaultdict(list)
    for holding in holdings:
        if holding.revision:
            commits[holding.model].append(holding.revision)
    names = _most_frequent(holding.model for holding in holdings)
    revisions = {name: _most_frequent(commits[name])[0] for name in names if name in commits}
    dtype = _most_frequent(holding.dtype for holding in holdings)[0]
    settings = _most_frequent(holding.settings for holding in holdings)[0]
    return SwarmModel(manifest_hash, names, dtype, fingerprint, revisions, settings)


def _is_covered(model: SwarmModel, records: Sequence[PeerRecord]) -> bool:
    records = [record for record in records if is_same_model(record.holding, model)]
    lengths = {record.holding.num_layers for record in records}
    held = {length: [claim.held for claim in claims(records, model.manifest_hash, length)] for length in lengths}
    return any(not uncovered_layers(length, spans) for length, spans in held.items())


def claims(records: Iterable[PeerRecord], manifest_hash: str, num_layers: int) -> list[LayerClaim]:
    """Return the span and throughput of each peer that serves or is loading the model, except draining peers."""
    matching = [
        record for record in records if record.is_active_target and _matches_model(record.holding, manifest_hash, num_layers)
    ]
    usual = layer_seconds(matching)
    found = []
    for record in matching:
        span = record.holding.span
        frame_seconds = _stated_seconds(record) or usual * len(span)
        found.append(LayerClaim(record.peer, HeldSpan(span, 1 / frame_seconds), record.state is State.JOINING))
    return found


def layer_seconds(records: Iterable[PeerRecord]) -> float:
    """Return the median seconds per frame and layer over the peers that have measured it, or else DEFAULT_LAYER_SECONDS."""
    measured = [_stated_seconds(record) / len(record.holding.span) for record in records if _stated_seconds(record)]
    return median(measured) if measured else DEFAULT_LAYER_SECONDS


def _matches_model(holding: Holding, manifest_hash: str, num_layers: int) -> bool:
    """Return whether `holding` has this manifest and layer count. A record with the wrong layer count is unusable."""
    return holding.manifest_hash == manifest_hash and holding.num_layers == num_layers


def _stated_seconds(record: PeerRecord) -> float:
    """Return the peer's advertised seconds for a one-token frame, or 0 if it has not measured them yet."""
    return record.capacity.frame_seconds + record.capacity.node_seconds


def _most_frequent(names: Iterable[str]) -> tuple[str, ...]:
    """Return the distinct names, most frequent first. Ties are sorted by name, so that all peers agree."""
    return tuple(name for name, _ in sorted(Counter(names).items(), key=lambda item: (-item[1], item[0])))
