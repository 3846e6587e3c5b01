"""Where a swarm is weak: the stages that limit its throughput, those without a replica, and the nodes in no pipeline."""

from collections.abc import Sequence
from dataclasses import dataclass

from dsd_core.planning.partition.flow import Connections, Flow
from dsd_core.planning.partition.members import SpanHolder


@dataclass(frozen=True, slots=True)
class WeakPoints:
    bottlenecks: dict[str, str]
    """The stages of a minimum cut of the flow, each with what limits it: "compute" or "uplink"."""
    irreplaceable: frozenset[str]
    """The stages through which every pipeline runs."""
    unconnected: frozenset[str]
    """The nodes whose layers continue no other's to both ends of the model."""

    @classmethod
    def of(cls, serving: Sequence[SpanHolder], num_layers: int) -> "WeakPoints":
        """Without a pipeline, nothing is weak but the gap. Where every stage is in the cut, none is a bottleneck."""
        connections = Connections(num_layers, (each.span for each in serving))
        if not connections.has_pipeline:
            return cls({}, frozenset(), frozenset())
        stages = [each for each in serving if each.span in connections]
        missing = Flow(num_layers, (each.holding(each.span, num_layers) for each in stages)).missing_layers()
        cut = [each for each in stages if not missing[each.span.start] and missing[each.span.stop]]
        alone = (each for each in stages if not any(_overlap(each, other) for other in stages if other is not each))
        return cls(
            {each.peer: _limit(each, num_layers) for each in cut if len(cut) < len(stages)},
            frozenset(each.peer for each in alone),
            frozenset(each.peer for each in serving if each.span not in connections),
        )


def _overlap(one: SpanHolder, other: SpanHolder) -> bool:
    """A pipeline that avoids a stage computes its layers on another."""
    return one.span.start < other.span.stop and other.span.start < one.span.stop


def _limit(stage: SpanHolder, num_layers: int) -> str:
    sends_longer = stage.send_seconds > stage.speed.seconds(stage.span, num_layers, stage.profile)
    return "uplink" if sends_longer and stage.span.stop < num_layers else "compute"
