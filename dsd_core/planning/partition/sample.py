"""The part of a large swarm that one client needs to know: a few whole pipelines.

The sample depends on the client's key by rendezvous hashing. Clients therefore spread over the whole swarm, and each one
keeps seeing the nodes that have cached its prefixes, whichever member it asks. A client that names landmarks gets half of its
sample from the nodes near them.

A gateway keeps its sample however busy those pipelines are.
"""

import hashlib
from collections import defaultdict
from collections.abc import Iterable, Sequence, Set

from dsd_core.membership.ids import Handle
from dsd_core.membership.record import PeerRecord
from dsd_core.planning.partition.disjoint import DisjointPipelines
from dsd_core.planning.partition.members import SpanHolder, members_of
from dsd_core.planning.routes.nearby import records_near

WHOLE_LIST = 32
"""Up to this many records are never sampled."""
MAX_WANTED = 64
"""The most peers that a client may ask for by name."""
MAX_MODELS = 4
"""The number of the most widespread models that have a pipeline in even the smallest sample."""
AUDIT_PIPELINES = 3
"""The pipelines without a common node that an audit needs: the audited one, one that checks it, and one that decides."""


def sample_pipelines(
    records: Sequence[PeerRecord], limit: int, key: str, wanted: Set[Handle] = frozenset()
) -> list[PeerRecord]:
    """Return at most `limit` of `records`, unless the `wanted` peers and the models' fastest pipelines are more.

    After those come other nodes, each with a pipeline through it.
    """
    if len(records) <= max(limit, WHOLE_LIST):
        return list(records)
    return _draw_pipelines(records, limit, key, wanted)


def sample_halves(
    records: Sequence[PeerRecord], limit: int, key: str, wanted: Set[Handle], landmarks: Set[Handle]
) -> tuple[list[PeerRecord], list[PeerRecord]]:
    """Return a sample in two parts without a common record: pipelines drawn from all `records`, and nearby ones.

    The drawn part is at least half of `limit`, and more if audits need that or few nodes are near. The `wanted` peers come on
    top of the nearby part, since a false claim of nearness may have made them wanted.
    """
    usual = sample_pipelines(records, limit, key)
    if len(usual) == len(records):
        return usual, []
    near = _draw_pipelines(records_near(records, landmarks), limit // 2, key)
    drawn = _enough_for_audits(usual, max(limit // 2, limit - len(near)), key)
    added = wanted | {record.handle for record in near}
    nearby = added - {record.handle for record in drawn}
    return drawn, [record for record in records if record.handle in nearby]


def _enough_for_audits(sample: list[PeerRecord], least: int, key: str) -> list[PeerRecord]:
    """Return the smallest part of `sample` that suffices for audits, drawn with a limit of `least` or more."""
    for limit in range(least, min(len(sample), WHOLE_LIST)):  # Only its fastest pipelines make a sample longer.
        drawn = _draw_pipelines(sample, limit, key)
        if any(len(layout.pipelines) >= AUDIT_PIPELINES for layout in _layouts(drawn)):
            return drawn
    return sample


def _layouts(records: Sequence[PeerRecord]) -> list[DisjointPipelines]:
    """Return the pipelines of each model. The most widespread model is first."""
    models: defaultdict[object, list[PeerRecord]] = defaultdict(list)
    for record in records:
        holding = record.holding
        if record.is_active_target:
            models[holding.manifest_hash, holding.fingerprint, holding.dtype, holding.num_layers].append(record)
    by_size = sorted(models.values(), key=len, reverse=True)
    return [DisjointPipelines.of(members_of(holders), holders[0].holding.num_layers) for holders in by_size]


def _draw_pipelines(records: Sequence[PeerRecord], limit: int, key: str, wanted: Set[Handle] = frozenset()) -> list[PeerRecord]:
    fastest, pipelines = list[list[str]](), dict[str, list[str]]()
    for layout in _layouts(records):
        fastest += map(_peers, layout.pipelines[:1])
        pipelines |= _pipeline_of_each(layout)

    chosen: set[str] = {record.peer for record in records if record.handle in wanted}.union(*fastest[:MAX_MODELS])
    ranked = sorted((record.peer for record in records), key=lambda peer: hashlib.sha256((key + peer).encode()).digest())
    for group in (*fastest[MAX_MODELS:], *(pipelines.get(peer, [peer]) for peer in ranked)):
        if len(chosen.union(group)) > limit:
            break
        chosen.update(group)
    return [record for record in records if record.peer in chosen]


def _pipeline_of_each(layout: DisjointPipelines) -> dict[str, list[str]]:
    """Map each node to the nodes of a pipeline through it. A free node borrows the rest from pipelines with the same cuts."""
    found, before, after = {}, dict[int, list[str]](), dict[int, list[str]]()
    for pipeline in layout.pipelines:
        peers = _peers(pipeline)
        for index, stage in enumerate(pipeline):
            found[stage.peer] = peers
            before.setdefault(stage.span.start, peers[:index])
            after.setdefault(stage.span.stop, peers[index + 1 :])
    for node in sorted(layout.free, key=lambda each: each.span.start):
        if node.span.start in before:
            before.setdefault(node.span.stop, [*before[node.span.start], node.peer])
    for node in sorted(layout.free, key=lambda each: -each.span.stop):
        if node.span.stop in after:
            after.setdefault(node.span.start, [node.peer, *after[node.span.stop]])
            found[node.peer] = [*before.get(node.span.start, ()), node.peer, *after[node.span.stop]]
    return found


def _peers(stages: Iterable[SpanHolder]) -> list[str]:
    return [stage.peer for stage in stages]
