"""A swarm's context length: the most KV cache tokens that one session of this client can reserve on any pipeline."""

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass

from dsd_client.swarm.peers.contact import PeerName
from dsd_client.swarm.peers.known_stages import KnownStages
from dsd_client.swarm.peers.pipeline_choice import RouteConstraints, select_pipeline
from dsd_client.swarm.peers.stage import Stage
from dsd_core.errors import DsdError, NoPeers
from dsd_core.membership.departures import REMEMBER_SECONDS
from dsd_core.membership.record import PeerRecord
from dsd_core.planning.absence import is_worth_waiting
from dsd_core.planning.memory.tiers import span_tables


def context_length(stages: Sequence[Stage], wishes: RouteConstraints, max_positions: int) -> int:
    """Return the largest session, up to `max_positions` tokens, that a pipeline of `stages` admits. One must exist."""

    def has_pipeline(tokens: int) -> bool:
        try:
            return bool(select_pipeline([stage for stage in stages if stage.can_hold(tokens)], wishes=wishes))
        except DsdError:
            return False

    lengths = sorted({min(stage.max_session_tokens, max_positions) for stage in stages}, reverse=True)
    # The smallest limit excludes no stage, so it needs no test.
    return lengths[bisect_left(lengths[:-1], True, key=has_pipeline)]


@dataclass(slots=True)
class UsualContext:
    """The context length from before an absence. An agent that is told a shorter one would discard its history."""

    known: KnownStages
    tokens: int = 0
    stages: tuple[PeerName, ...] = ()
    """The stages that could hold that many tokens."""
    seen_at: float = 0.0

    def note(self, tokens: int, stages: Sequence[Stage], now: float) -> None:
        """Adopt the present context length, unless an absence explains that it has fallen. Layers move back only later."""
        missed_at = max(map(self.known.health.missed_at, self.stages), default=self.seen_at)
        is_explained = missed_at > self.seen_at and is_worth_waiting(now - missed_at) and now - self.seen_at < REMEMBER_SECONDS
        if tokens >= self.tokens or not is_explained or any(map(self.known.is_excluded, self.stages)):
            self.tokens, self.seen_at = tokens, now
            self.stages = tuple(stage.name for stage in stages if stage.can_hold(tokens))
        if unprobed := self.known.unprobed():
            self._add_unprobed(unprobed, stages)

    def _add_unprobed(self, records: Sequence[PeerRecord], stages: Sequence[Stage]) -> None:
        """Raise the usual context to that with the stages of `records`. A restarted client knows them only from the list."""
        model = stages[0].model
        limits: dict[PeerName, tuple[range, float]]
        limits = {stage.name: (stage.span, stage.max_session_tokens) for stage in stages}
        totals = {stage.name: stage.record.capacity.context_tokens for stage in stages if stage.record}
        share = min((limits[name][1] / total for name, total in totals.items() if total), default=1.0)
        for record in records:
            span, seen = record.holding.span, self.known.last_seen([record.peer])
            stated = seen[0].max_session_tokens if seen and seen[0].span == span else None
            limits[record.peer] = span, stated or _estimated_limit(record, share)
        up_to_layer: dict[int, float] = {0: model.max_positions}
        for span, limit in sorted(limits.values(), key=lambda each: each[0].start):
            up_to_layer[span.stop] = max(up_to_layer.get(span.stop, 0), min(up_to_layer.get(span.start, 0), limit))
        if (tokens := int(up_to_layer.get(model.num_layers, 0))) > self.tokens:
            self.tokens, self.stages = tokens, tuple(name for name, (_, limit) in limits.items() if limit >= tokens)

    @property
    def awaited_tokens(self) -> int:
        """The usual context length while requests wait for one of its stages, and otherwise 0."""
        return self.tokens if self.known.awaited(self.stages) else 0

    def refusal(self, limit: int) -> NoPeers:
        """Return the error for a prompt that exceeds only the present `limit`."""
        absent = [each.text for each in self.known.health.absent(self.stages).values()]
        cause = f"the swarm holds only {limit} of its usual {self.tokens} tokens"
        if not absent:
            return NoPeers(f"{cause} until its machines have loaded their layers again", "try again in a few minutes")
        return NoPeers(f"{cause}, since {absent[0]}", "bring it back", "start a shorter conversation")


def _estimated_limit(record: PeerRecord, share: float) -> float:
    """Estimate a stage's session limit in tokens. The other stages grant this client that `share` of their context."""
    if record.capacity.total_positions:
        return round(share * record.capacity.context_tokens)
    if not record.swarm:  # In a public swarm some newcomer is always loading.
        return 0
    span = record.holding.span
    return float(span_tables(record.placement.profile, record.holding.num_layers)[1][span.start, span.stop])
