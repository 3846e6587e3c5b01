"""The fastest pipeline according to one round's records: the one that serves, and the split to aim for.

The exact search (split_choice.py) takes at most MAX_SEARCHED nodes. If a swarm has more, it takes the stages of the fastest
pipeline and the fastest free nodes. If such a swarm has no pipeline, all its nodes help to fill the gaps (gaps.py).
"""

from collections.abc import Hashable, Mapping, Sequence, Set
from dataclasses import dataclass, replace

from dsd_core.planning.memory.objective import MIN_CONTEXT_GAIN
from dsd_core.planning.partition.context_choice import target_context
from dsd_core.planning.partition.disjoint import DisjointPipelines
from dsd_core.planning.partition.flow import Connections
from dsd_core.planning.partition.gaps import fill_gaps
from dsd_core.planning.partition.hops import with_traffic
from dsd_core.planning.partition.members import SpanHolder, among, without_speed_noise
from dsd_core.planning.partition.recent_minimum import RecentMinimum
from dsd_core.planning.partition.reliability import PeerReliability
from dsd_core.planning.partition.split_choice import choose_split
from dsd_core.planning.partition.splits import MAX_SEARCHED, Split, SplitSearch

SLOWDOWN_ROUNDS = 300.0
"""How long a peer or a link must be slow before that counts."""
ROUND_TRIP_STEP = 0.00025
"""The precision of round-trip times, in seconds. Any change starts a search, which takes up to a second."""
LONG_CACHE_SECONDS = 8.0
"""The prefill time from which a stage's cached conversations may need the full context. That is 10,000 tokens on a GPU."""


@dataclass(frozen=True, slots=True)
class Outlook:
    serving: frozenset[str] = frozenset()
    """The stages of the fastest pipeline that serves now."""
    split: Split | None = None
    """The split to aim for. A node that cannot be part of it need not know it."""
    is_claimed: bool = False
    """A pipeline serves or is loading."""
    is_hand_over: bool = False
    """Every such pipeline has a stage that is leaving or flapping."""
    members: Sequence[SpanHolder] = ()
    """The nodes that were planned with, without the noise in their figures."""


def candidates(members: Sequence[SpanHolder], layout: DisjointPipelines) -> list[SpanHolder]:
    """Return the members to consider as stages of the fastest pipeline.

    A small swarm offers all its members. A larger one offers at most MAX_SEARCHED, which the exact search can handle: the
    present stages and the fastest free nodes. If it has no complete pipeline, it offers all members to fill the gaps.
    """
    if len(members) <= MAX_SEARCHED:
        return list(members)
    if not layout.pipelines:
        return list(members)
    room = MAX_SEARCHED - len(layout.pipelines[0])
    free = sorted(layout.free, key=lambda each: each.speed.layer_seconds)
    chosen = sorted([*layout.pipelines[0], *free[:room]], key=lambda each: each.peer) if room >= 0 else []
    return among(chosen)


class FastestPipeline:
    """The view of the node `peer`. Call `outlook` in every round."""

    def __init__(self, peer: str, search: SplitSearch, reliability: PeerReliability, *, is_public: bool) -> None:
        self._peer = peer
        self._is_public = is_public
        self._search = search
        self._reliability = reliability
        self._minima: dict[tuple[str, Hashable], RecentMinimum] = {}
        self._balances = False
        """Whether the swarm has further pipelines, and so is built for throughput too."""
        self._planned: tuple[object, Outlook] = None, Outlook()
        """The inputs and results of the last `_plan`. Most rounds change nothing."""
        self._has_served = False

    def choose(self, members: Sequence[SpanHolder]) -> Split | None:
        """Return the split of some `candidates`, or None if they cannot hold the model."""
        if len(members) > MAX_SEARCHED:
            return fill_gaps(members, self._search)
        search = self._search
        return choose_split(
            tuple(members), search.num_layers, search.refused, balances=self._balances, is_public=self._is_public
        )

    def outlook(self, members: Sequence[SpanHolder], layout: DisjointPipelines, avoided: Set[str], now: float) -> Outlook:
        """`avoided` are the members that leave or flap, and `layout` is that of all others."""
        planned = candidates(members, layout)
        if not any(each.peer == self._peer for each in planned):
            stages = layout.pipelines[0]
            serves = all(stage.is_serving for stage in stages)
            return Outlook(frozenset(stage.peer for stage in stages if serves), is_claimed=True)
        self._balances = len(layout.pipelines) > 1
        if len(planned) <= MAX_SEARCHED:
            planned = without_speed_noise(with_traffic(self._without_brief_slowdowns(planned, now)))
            if (slow := self._reliability.slow_loaders(now)) and self._can_do_without(slow, planned):
                self._reliability.give_up_on(slow)  # Nobody can check the progress that they report.
        return replace(self._plan(planned, avoided, now), members=planned)

    def without_pause(self, outlook: Outlook, avoided: Set[str], now: float) -> Outlook:
        """Return `outlook` with the best split for which no stage of the serving pipeline moves."""
        reliable = (each for each in self._reliability.choices(outlook.members, now)[0] if each.peer not in avoided)
        members = [each.pinned(each.span) if each.peer in outlook.serving else each for each in reliable]
        return replace(outlook, split=self.choose(members))

    def _can_do_without(self, peers: Set[str], members: Sequence[SpanHolder]) -> bool:
        """Return whether the other members can serve about every request that all could, or those that an outage holds up."""
        others = [each for each in members if each.peer not in peers]
        if not (rest := self.choose(others)) or not (whole := self.choose(members)):
            return False
        is_outage = self._has_served and not self._planned[1].serving
        if is_outage and all(each.cache_seconds < LONG_CACHE_SECONDS for each in others):
            return True
        return MIN_CONTEXT_GAIN * rest.context > min(whole.context, target_context(members))

    def restored(self, spans: Mapping[str, range], outlook: Outlook) -> Split | None:
        """Return the split from before a repair, if the stages that it lost are back in place, and would lengthen the context.

        It may be too slow to be chosen anew. It is enough that it would have been kept.
        """
        back = {each.peer: each for each in outlook.members if each.peer in spans and each.is_serving and not each.is_leaving}
        if outlook.split is None or len(back) < len(spans) or not (lost := spans.keys() - outlook.split.spans.keys()):
            return None
        if any(back[peer].span != spans[peer] for peer in lost):
            return None
        split = self.choose([replace(each, span=spans.get(each.peer, each.span), next_span=None) for each in outlook.members])
        return split if split and split.spans == spans and split.context > outlook.split.context else None

    def rests_on_estimates(self, outlook: Outlook) -> bool:
        """Return whether the serving stages would stay if those that no requests have timed were as fast as any machine.

        A gain from a longer context, from less spilling or from a GPU in place of a CPU needs no such timing.
        """

        def at_best(stage: SpanHolder) -> SpanHolder:
            rivals = (each.speed for each in outlook.members if stage.gpu or not each.gpu)
            return replace(stage, speed=min(rivals, key=lambda speed: speed.layer_seconds))

        members = [at_best(each) if each.is_estimated and each.peer in outlook.serving else each for each in outlook.members]
        if members == outlook.members or (split := self.choose(members)) is None:
            return False
        return all(split.spans.get(each.peer, each.span) == each.span for each in members)

    def _plan(self, members: Sequence[SpanHolder], avoided: Set[str], now: float) -> Outlook:
        """Find the split that relies on as few doubtful peers as possible, and on no leaving one."""
        everyone = self._reliability.choices(members, now)
        choices = [[each for each in choice if each.peer not in avoided] for choice in everyone]
        choices.append([each for each in members if not each.is_leaving])  # A flapping peer is better than none.
        if (inputs := (everyone, choices, self._balances)) != self._planned[0]:
            distinct = (choice for index, choice in enumerate(choices) if choice and choice not in choices[:index])
            # Fewer than MAX_SEARCHED may remain of a larger swarm, whose figures have not been prepared for the search.
            choose = self.choose if len(members) <= MAX_SEARCHED else lambda choice: fill_gaps(choice, self._search)
            split = next(filter(None, map(choose, distinct)), None)
            is_claimed, is_lasting = (self._form_pipeline(choice[0]) for choice in (everyone, choices))
            is_hand_over = not is_lasting and split is not None and avoided.isdisjoint(split.spans)
            if split and self._form_pipeline(members) and not self._form_pipeline(choices[-1]):
                is_hand_over = True  # Every pipeline has a leaving stage, so even a flapping peer is an improvement.
            if split and not split.spans.keys() <= {each.peer for each in everyone[0]}:
                # Even a repair would need a doubtful peer, such as one that loads slowly, so it would only change the cuts.
                is_claimed, is_hand_over = self._form_pipeline(members), is_hand_over and not self._form_pipeline(choices[1])
            self._planned = inputs, Outlook(self._serving(members), split, is_claimed, is_hand_over)
            self._has_served |= bool(self._planned[1].serving)
        return self._planned[1]

    def _serving(self, members: Sequence[SpanHolder]) -> frozenset[str]:
        serving = [each.pinned(each.span) for each in members if each.is_serving]
        if len(serving) > MAX_SEARCHED:
            fastest = DisjointPipelines.of(serving, self._search.num_layers).pipelines[:1]
            return frozenset(stage.peer for pipeline in fastest for stage in pipeline)
        split = SplitSearch(self._search.num_layers, self._search.refused).fastest(serving)
        return frozenset(split.spans if split else ())

    def _form_pipeline(self, members: Sequence[SpanHolder]) -> bool:
        return Connections(self._search.num_layers, (each.span for each in members)).has_pipeline

    def _without_brief_slowdowns(self, members: Sequence[SpanHolder], now: float) -> list[SpanHolder]:
        """Replace the times of links, and the measured compute times of serving nodes, with their recent minima."""
        earlier, self._minima = self._minima, {}

        def least(peer: str, what: Hashable, seconds: float) -> float:
            minimum = self._minima[peer, what] = earlier.get((peer, what)) or RecentMinimum(SLOWDOWN_ROUNDS)
            return minimum.add(seconds, now)

        steady = []
        for member in members:
            speed = member.speed
            if member.is_serving and not member.is_estimated:
                speed = speed.scaled(least(member.peer, member.span, speed.layer_seconds) / speed.layer_seconds)
            steps = {other: max(1, round(rtt / ROUND_TRIP_STEP)) for other, rtt in member.round_trips.items() if rtt}
            round_trips = {other: least(member.peer, other, count * ROUND_TRIP_STEP) for other, count in steps.items()}
            row_seconds = {other: least(member.peer, (other, "row"), seconds) for other, seconds in member.row_seconds.items()}
            steady.append(replace(member, speed=speed, round_trips=round_trips, row_seconds=row_seconds))
        return steady
