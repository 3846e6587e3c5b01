"""The progress of the nodes of a split towards their parts, as their records show it."""

from collections.abc import Iterable
from dataclasses import dataclass

from dsd_core.planning.partition.members import SpanHolder
from dsd_core.planning.partition.splits import Split


@dataclass(frozen=True, slots=True)
class JointMove:
    split: Split
    stages: tuple[SpanHolder, ...]
    """The split's nodes that are present."""

    @classmethod
    def of(cls, split: Split, members: Iterable[SpanHolder]) -> "JointMove":
        return cls(split, tuple(each for each in members if each.peer in split.spans))

    @property
    def movers(self) -> list[SpanHolder]:
        """The nodes that have yet to switch."""
        return [stage for stage in self.stages if stage.span != self.split.spans[stage.peer]]

    @property
    def is_ready(self) -> bool:
        """Whether each node has its part on its disk, and none is about to leave it for other layers."""
        if any(stage.is_serving and stage.target != self.split.spans[stage.peer] for stage in self.stages):
            return False
        has_loaded = all(stage.is_serving or stage.is_ready for stage in self.stages)
        return has_loaded and all(each.is_ready and each.next_span == self.split.spans[each.peer] for each in self.movers)

    @property
    def has_begun(self) -> bool:
        """Whether a node is reloading for its part."""
        return any(stage.next_span == stage.span == self.split.spans[stage.peer] for stage in self.stages)

    @property
    def is_under_way(self) -> bool:
        """Whether the nodes should finish the move. Half-way, the spans form no pipeline and would suggest another plan."""
        movers, parts = self.movers, self.split.spans
        if len(self.stages) < len(parts) or not movers or not all(each.reach for each in movers):
            return False
        return self.has_begun or all(each.next_span == parts[each.peer] for each in movers)
