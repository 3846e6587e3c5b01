"""How the nodes that the fastest pipeline does not need form further pipelines, for the most throughput.

A team is the nodes that are to form one pipeline. Its slowest stage sets its rate, so its layers are cut for equal times.

    build     free nodes that together hold the model form a new pipeline
    join      each other free node joins the pipeline that it speeds up most, counting the detour to it
    recut     a pipeline whose stages take very unequal times is cut anew

Only the first few free nodes and the least even pipelines are weighed, so the work is bounded in a swarm of any size. The
result depends only on the members' records, so all nodes find the same.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

from dsd_core.planning.memory.tiers import span_tables
from dsd_core.planning.partition.context_choice import TARGET_SLOWDOWN, target_context
from dsd_core.planning.partition.disjoint import DisjointPipelines, Pipeline
from dsd_core.planning.partition.flow import MIN_RATE, Connections, Flow
from dsd_core.planning.partition.gaps import fill_gaps
from dsd_core.planning.partition.hops import LINK_NOISE
from dsd_core.planning.partition.members import SpanHolder, among, round_trip
from dsd_core.planning.partition.split_choice import prices_of
from dsd_core.planning.partition.splits import MAX_SEARCHED, Bounds, Split, SplitSearch

MIN_TEAM_GAIN = 1.15
"""The factor by which a pipeline's rate must rise for its stages to move. It also keeps pipelines short: the eighth of equal
stages would add less."""
BALANCE_SLACK = 1.03
"""How much longer than necessary the slowest stage may take, in return for fewer downloads or a faster token."""
FULL_CONTEXT_SLOWDOWN = 1.08
"""How much rate a team gives up for the target context instead of half of it. The fastest pipeline takes the long requests."""
MAX_JOINERS, MAX_TEAMS = 8, 12
"""How many free nodes and how many pipelines are weighed at a time."""


@dataclass(slots=True)
class _Team:
    order: list[SpanHolder]
    rate: float
    """Frames per second with the best cuts."""
    present: Pipeline = ()
    """The team's present stages; empty for a new pipeline."""
    joiners: list[SpanHolder] = field(default_factory=list)


class TeamPlanner:
    """Plans the further pipelines of one model."""

    def __init__(self, search: SplitSearch) -> None:
        self._search = search
        self._num_layers = search.num_layers

    def split_for(self, peer: str, members: Sequence[SpanHolder], reserved: Sequence[SpanHolder]) -> Split | None:
        """Return the split that the team of `peer` should move to, or None if it has no team or no reason to move.

        `members` may be planned with. `reserved` are the other nodes, which keep their layers.
        """
        layout = DisjointPipelines.of(members, self._num_layers)
        uneven = sorted(layout.pipelines, key=self._evenness)[:MAX_TEAMS]
        if not any(each.peer == peer for group in (layout.free, *uneven) for each in group):
            return None
        everyone = [*members, *reserved]
        teams = [_Team(list(each), self._best_rate(each), each) for each in uneven if len(each) <= MAX_SEARCHED]
        free = list(layout.free)
        if built := fill_gaps(free, self._search):
            by_peer = {each.peer: each for each in free}
            order, free = [by_peer[each] for each in built.spans], [each for each in free if each.peer not in built.spans]
            if peer in built.spans and (len(order) > MAX_SEARCHED or _is_one_move(order, built)):
                return built if self._pays(_Team(order, 0.0), built, everyone) else None
            teams.append(_Team(order, self._best_rate(order)))

        connections = Connections(self._num_layers, (each.span for each in everyone))
        movable, connected = (each for each in free if each.reach), set(connections.spans) - self._search.refused
        for joiner in sorted(movable, key=lambda each: (each.span in connections, each.speed.layer_seconds))[:MAX_JOINERS]:
            # A node that can replicate a stage is in a pipeline without anyone's move.
            can_replicate = joiner.span in connections or any(len(span) <= joiner.reach[span.start] for span in connected)
            self._add(joiner, teams, MIN_TEAM_GAIN if can_replicate else 0.0)

        team = next((team for team in teams if any(each.peer == peer for each in team.order)), None)
        if team is None or (team.present and not team.joiners and team.rate < self._needed_rate(team.present)):
            return None
        split = self._cut(team)
        return split if split and self._pays(team, split, everyone) else None

    def _add(self, joiner: SpanHolder, teams: Sequence[_Team], least_gain: float) -> None:
        """Put `joiner` into the team whose rate per time of a round it raises most, if by `least_gain`. No rate may fall."""
        best: tuple[float, _Team, list[SpanHolder], float] | None = None
        for team in (team for team in teams if len(team.order) < MAX_SEARCHED):
            middle = (len(team.order) + 1) // 2
            order = [*team.order[:middle], joiner, *team.order[middle:]]
            rate = self._best_rate(order)
            # The recut that the first joiner causes is its gain too.
            before = self._rate(team.present) if team.present and not team.joiners else team.rate
            seconds = len(team.order) / before + sum(map(round_trip, team.order, team.order[1:])) / 2
            detour = min(round_trip(joiner, stage) for stage in team.order) / 2
            gain = rate / before * seconds / (seconds + detour)
            if rate >= team.rate and gain >= least_gain and (best is None or gain > best[0]):
                best = gain, team, order, rate
        if best:
            _, team, team.order, team.rate = best
            team.joiners.append(joiner)

    def _cut(self, team: _Team) -> Split | None:
        """Return the fastest order and cuts that reach about the team's best rate, priced by what they would change."""
        seconds, context = self._best_stage(team.order)
        prices = [prices_of(each, len(team.order) * seconds, self._num_layers) for each in team.order]
        return self._search.fastest(among(team.order), Bounds(context, BALANCE_SLACK * seconds), prices, uses_all=True)

    def _pays(self, team: _Team, split: Split, everyone: Sequence[SpanHolder]) -> bool:
        """Return whether the whole swarm gains enough. Other pipelines and replicas may rely on the team's present cuts."""
        count = self._num_layers
        before = Flow(count, (each.holding(each.span, count) for each in everyone if each.span)).rate
        spans = ((each, split.spans.get(each.peer, each.span)) for each in everyone)
        gain = Flow(count, (each.holding(span, count) for each, span in spans if span)).rate - before
        connections = Connections(count, (each.span for each in everyone))
        if any(each.span not in connections for each in team.order):
            return gain >= -MIN_RATE
        if not team.present:
            return gain >= (MIN_TEAM_GAIN - 1) * min(each.holding(split.spans[each.peer], count).rate for each in team.order)
        return gain >= self._needed_rate(team.present) / BALANCE_SLACK - self._rate(team.present)

    # -- rates ---------------------------------------------------------------------------------------------------------

    def _rate(self, pipeline: Pipeline) -> float:
        return min(stage.holding(stage.span, self._num_layers).rate for stage in pipeline)

    def _needed_rate(self, pipeline: Pipeline) -> float:
        """Return the rate that is worth a move. An uplink that limits the pipeline may only seem slow."""
        compute = max(stage.speed.seconds(stage.span, self._num_layers, stage.profile) for stage in pipeline)
        sending = max((stage.send_seconds for stage in pipeline[:-1]), default=0.0) / LINK_NOISE
        return MIN_TEAM_GAIN / max(compute, sending)

    def _evenness(self, pipeline: Pipeline) -> float:
        """Return the share of its stages' compute time that a busy pipeline uses."""
        return self._rate(pipeline) * self._num_layers / sum(1 / stage.speed.layer_seconds for stage in pipeline)

    def _best_rate(self, order: Sequence[SpanHolder]) -> float:
        return 1 / self._best_stage(order)[0]

    def _best_stage(self, order: Sequence[SpanHolder]) -> tuple[float, float]:
        """Return the least time of the slowest stage, and the context that each must keep. The slowest uplink may go last."""
        count, target = self._num_layers, target_context(order)
        sending = max(sorted(each.send_seconds for each in order)[:-1], default=0.0)
        long, half, any_length = (max(sending, self._search.slowest_stage(order, each)) for each in (target, target / 2, 0.0))
        contexts = (span_tables(each.profile, count)[1][each.span.start, each.span.stop] for each in order if each.span)
        has_target = min(contexts, default=0.0) >= target  # Without this hysteresis, noise would trade it away and back.
        if long <= FULL_CONTEXT_SLOWDOWN * (MIN_TEAM_GAIN if has_target else 1) * half and long <= TARGET_SLOWDOWN * any_length:
            return long, target
        return (half, target / 2) if half <= TARGET_SLOWDOWN * any_length else (any_length, 0.0)


def _is_one_move(order: Sequence[SpanHolder], split: Split) -> bool:
    """Return whether one node completes the pipeline. The others then keep their layers and their caches."""
    return sum(each.span != split.spans[each.peer] for each in order) == 1
