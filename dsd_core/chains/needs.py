"""What the records of a swarm say to who would serve in it, or ask it: which model, and who holds which part."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median

from dsd_core.chains.flow import HeldSpan
from dsd_core.chains.placement import LayerClaim, uncovered_layers
from dsd_core.membership.record import Holding, PeerRecord, Role, State, is_same_model

LAYER_SECONDS = 0.001
"""Seconds that a frame is taken to need in a layer, as long as nobody has measured it. Only how it compares with others
matters."""


@dataclass(frozen=True, slots=True)
class WantedModel:
    """The model that a swarm serves."""

    manifest_hash: str
    names: tuple[str, ...]
    """What its peers call it, the most frequent first; some may be paths of their own machines."""
    dtype: str
    """That most peers compute in. It must be equal along a lane."""
    fingerprint: str = ""
    """Empty if none of its peers states one."""
    revisions: Mapping[str, str] = field(default_factory=dict, hash=False)
    """For each name of a hub model, the commit that most peers serve under it."""


def wanted_model(records: Iterable[PeerRecord]) -> WantedModel | None:
    """The target model that most peers hold, or are loading. None if there is no such peer."""
    return next(iter(held_models(records)), None)


def served_models(records: Sequence[PeerRecord]) -> list[WantedModel]:
    """The target models that can be asked, that of most peers first: those whose layers are all held, or will be. Where there
    is none, all that peers hold a part of."""
    found = held_models(records)
    return [model for model in found if _is_whole(model, records)] or found


def held_models(records: Iterable[PeerRecord]) -> list[WantedModel]:
    """Return every target model that peers hold a part of, the one with the most peers first.

    Peers without a fingerprint are counted with the most common fingerprint of their manifest.
    """
    by_manifest: defaultdict[str, list[Holding]] = defaultdict(list)
    for record in filter(_stays, records):
        by_manifest[record.holding.manifest_hash].append(record.holding)
    groups: defaultdict[tuple[str, str], list[Holding]] = defaultdict(list)
    for manifest_hash, holdings in by_manifest.items():
        usual = next(iter(_most_frequent(holding.fingerprint for holding in holdings if holding.fingerprint)), "")
        for holding in holdings:
            groups[manifest_hash, holding.fingerprint or usual].append(holding)
    return [_summary(*key, groups[key]) for key in sorted(groups, key=lambda key: (-len(groups[key]), key))]


def _summary(manifest_hash: str, fingerprint: str, holdings: Sequence[Holding]) -> WantedModel:
    commits: defaultdict[str, list[str]] = defaultdict(list)
    for holding in holdings:
        if holding.revision:
            commits[holding.model].append(holding.revision)
    names = _most_frequent(holding.model for holding in holdings)
    revisions = {name: _most_frequent(commits[name])[0] for name in names if name in commits}
    return WantedModel(manifest_hash, names, _most_frequent(holding.dtype for holding in holdings)[0], fingerprint, revisions)


def _is_whole(model: WantedModel, records: Sequence[PeerRecord]) -> bool:
    records = [record for record in records if is_same_model(record.holding, model)]
    lengths = {record.holding.num_layers for record in records}
    held = {length: [claim.held for claim in claims(records, model.manifest_hash, length)] for length in lengths}
    return any(not uncovered_layers(length, spans) for length, spans in held.items())


def claims(records: Iterable[PeerRecord], manifest_hash: str, num_layers: int) -> list[LayerClaim]:
    """Who holds, or is about to hold, which layers of a model. Who leaves does not count."""
    of_it = [record for record in records if _stays(record) and _is_of(record.holding, manifest_hash, num_layers)]
    usual = layer_seconds(of_it)
    found = []
    for record in of_it:
        span = record.holding.span
        frame_seconds = _stated_seconds(record) or usual * len(span)
        found.append(LayerClaim(record.peer, HeldSpan(span, 1 / frame_seconds), record.state is State.JOINING))
    return found


def layer_seconds(records: Iterable[PeerRecord]) -> float:
    """What a frame takes in one layer at the middlemost of the peers that have measured it."""
    measured = [_stated_seconds(record) / len(record.holding.span) for record in records if _stated_seconds(record)]
    return median(measured) if measured else LAYER_SECONDS


def _stays(record: PeerRecord) -> bool:
    return record.role is Role.TARGET and record.state is not State.DRAINING


def _is_of(holding: Holding, manifest_hash: str, num_layers: int) -> bool:
    """A record of the same manifest that counts other layers is a lie, and serves nobody."""
    return holding.manifest_hash == manifest_hash and holding.num_layers == num_layers


def _stated_seconds(record: PeerRecord) -> float:
    """Of a frame of one node; 0 as long as the peer has not measured it."""
    return record.capacity.frame_seconds + record.capacity.node_seconds


def _most_frequent(names: Iterable[str]) -> tuple[str, ...]:
    """The most frequent first; among equals by name, so that everybody comes to the same."""
    return tuple(name for name, _ in sorted(Counter(names).items(), key=lambda item: (-item[1], item[0])))
