"""A swarm as pipelines that share no node, and the free nodes that are left over.

Requests may also cross from one pipeline to another wherever two have the same cut. This view only says which nodes plan
together. It depends on nothing but the records, so all nodes find the same.
"""

import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median

from dsd_core.planning.partition.members import SpanHolder, round_trip
from dsd_core.planning.partition.splits import TEAM_STAGE_SECONDS

LOADING_SECONDS = 3600.0
"""The seconds that a stage that does not serve yet adds to the time per token. It puts its pipeline behind all that serve."""
MAX_COMPARED = 16
"""How many stages with the same first layer are compared by their distance from the stage before."""

Pipeline = tuple[SpanHolder, ...]


@dataclass(frozen=True, slots=True)
class DisjointPipelines:
    pipelines: tuple[Pipeline, ...] = ()
    """The first is the fastest."""
    free: tuple[SpanHolder, ...] = ()
    """Replicas of single stages, and nodes whose layers connect to nothing."""

    @classmethod
    def of(cls, members: Sequence[SpanHolder], num_layers: int) -> "DisjointPipelines":
        """Take out one pipeline after another, each through the fastest and nearest stages left. The time is about linear."""
        to_end = defaultdict(lambda: math.inf, {num_layers: 0.0})
        ranked = []
        for member in sorted((each for each in members if each.span), key=lambda each: -each.span.start):
            seconds = _round_seconds(member, num_layers) + to_end[member.span.stop]
            to_end[member.span.start] = min(seconds, to_end[member.span.start])
            ranked.append((seconds, member.peer, member))
        unused: defaultdict[int, list[tuple[float, SpanHolder]]] = defaultdict(list)
        for seconds, _, member in sorted(ranked, key=lambda entry: entry[:2]):
            unused[member.span.start].append((seconds, member))

        pipelines, path = [], list[SpanHolder]()
        while path or unused[0]:
            boundary = path[-1].span.stop if path else 0
            if boundary == num_layers:
                pipelines.append(tuple(path))
                path = []
            elif unused[boundary]:
                path.append(_take_next(unused[boundary], path))
            else:
                path.pop()  # It leads nowhere.
        taken = {stage.peer for pipeline in pipelines for stage in pipeline}
        return cls(tuple(pipelines), tuple(each for each in members if each.peer not in taken))

    def pipeline_of(self, peer: str) -> Pipeline:
        """Return the pipeline that has `peer` as a stage; empty for a free node."""
        return next((pipeline for pipeline in self.pipelines if any(stage.peer == peer for stage in pipeline)), ())


def _take_next(ranked: list[tuple[float, SpanHolder]], path: Sequence[SpanHolder]) -> SpanHolder:
    """Remove and return the stage that continues `path` fastest. `ranked` has their times to the model's end, lowest first."""
    compared = ranked[: MAX_COMPARED if path and path[-1].row_seconds else 1]
    seconds = [to_end + (round_trip(path[-1], stage) / 2 if path else 0.0) for to_end, stage in compared]
    return ranked.pop(seconds.index(min(seconds)))[1]


def _round_seconds(member: SpanHolder, num_layers: int) -> float:
    """Estimate what a stage adds to a round, whichever its neighbours are."""
    seconds = member.speed.seconds(member.span, num_layers, member.profile) + TEAM_STAGE_SECONDS
    if member.row_seconds:
        sending = member.send_seconds if member.span.stop < num_layers else 0.0
        seconds += median(member.round_trips.values() or [0.0]) / 2 + sending
    return seconds if member.is_serving else seconds + LOADING_SECONDS
