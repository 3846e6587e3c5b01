"""When a node changes its layers, and how neighbours move a shared boundary together. All times are in gossip rounds.

There is no coordinator. Each node computes the same split from the peer records (split_choice.py), and acts on its own part:

    propose    it advertises `next_span`, and downloads those layers while it serves the old ones
    ready      it advertises that the download is complete
    switch     once the ready and the unmoved nodes form the better pipeline, it drains and reloads

If the model is not served anyway, a node switches at once. The layers of a node that is leaving, or that flaps, are taken over
without delay. A node that the pipeline does not need is a spare. Spares, and all nodes of a large swarm, go where they add the
most throughput (placement.py).
"""

import hashlib
import math
from collections.abc import Hashable, Sequence, Set
from dataclasses import dataclass, replace

from dsd_core.pipelines.memory.memory_plan import MemoryPlanner
from dsd_core.pipelines.partition.hops import LINK_NOISE, with_traffic
from dsd_core.pipelines.partition.members import SpanHolder, may_be_equal, without_speed_noise
from dsd_core.pipelines.partition.placement import (
    LayerClaim,
    Resources,
    better_span,
    choose_span,
    fixed_spans,
    uncovered_layers,
)
from dsd_core.pipelines.partition.recent_minimum import RecentMinimum
from dsd_core.pipelines.partition.reliability import Reliability
from dsd_core.pipelines.partition.split_choice import AGREEMENT_MARGIN, AGREEMENT_SLACK, PAYBACK_SECONDS, SplitChoice
from dsd_core.pipelines.partition.splits import MAX_SMALL_SWARM, Bounds, Split, SplitSearch

PROPOSAL_ROUNDS = 6.0
"""How long a faster split must persist before a node proposes it."""
SLOWDOWN_ROUNDS = 300.0
"""How long a peer or a link must be slow before that counts, and how long a faster split must persist if it only shifts layers
between machines that may be equal, or that are distant from each other."""
REPAIR_ROUNDS = 30.0
"""How long nodes wait for a lost stage to return if the model is not served without it. Clients wait for 60 s by default."""
AWAY_ROUNDS = 300.0
"""How long they wait if a slower pipeline serves the model meanwhile. A reboot takes less."""
PAUSE_ROUNDS = (0.0, 0.0, 5.0, 15.0, 45.0, 135.0, 405.0, 1215.0, 3600.0)
"""The rest before a node's next move, by the number of its recent moves. It bounds what false advertisements can cause."""
MOVE_HISTORY_ROUNDS, REPAIR_HISTORY_ROUNDS = 86_400.0, 600.0
"""How long a move counts as recent. Repairs are counted apart, so that other moves never delay one."""
REBALANCE_ROUNDS = 60.0
"""The minimum interval between checks for more throughput; jitter can double it. Two consecutive checks must agree, so a
shorter interval would move nodes to replace peers that are only briefly away."""


@dataclass(frozen=True, slots=True)
class Decision:
    """A node's decision about its layers in this round."""

    next_span: range | None = None
    """The span to advertise and to download, or None to stay."""
    switch: bool = False
    """Drain and reload now."""
    is_spare: bool = False
    is_planned: bool = False
    """The node is part of a split, so its clients may have no other pipeline to migrate to."""
    awaits_peers: bool = False
    """The node has its part of a split, but the advertised spans form no pipeline until others have moved."""


@dataclass(frozen=True, slots=True)
class _Outlook:
    """What the records of one round imply."""

    serving: Split | None = None
    """The fastest pipeline that serves now."""
    split: Split | None = None
    """The split to aim for."""
    is_claimed: bool = False
    """A pipeline serves or is loading."""
    is_hand_over: bool = False
    """Every such pipeline has a stage that is leaving or flapping."""


class Rebalancer:
    """The placement decisions of the node `peer`. `last` is the span that it served before it was restarted."""

    def __init__(self, peer: str, planner: MemoryPlanner, last: range | None = None) -> None:
        self._peer = peer
        self._place = last
        """The span with which this node was last a stage."""
        self._planner = planner
        self._num_layers = planner.num_layers
        self._search = SplitSearch(self._num_layers, planner.refused)
        self._choice = SplitChoice(self._num_layers, planner.refused)
        self._reliability = Reliability(peer)
        self._minima: dict[tuple[str, Hashable], RecentMinimum] = {}
        self._planned: tuple[object, _Outlook] = None, _Outlook()
        """The inputs and results of the last `_plan`. Most rounds change nothing."""
        self._needed_at: dict[str, float] = {}
        """When each peer was last a stage of the fastest serving pipeline."""
        self._last_served: Split | None = None
        self._faster_since: float | None = None
        self._moves = _MoveHistory(MOVE_HISTORY_ROUNDS)
        self._repairs = _MoveHistory(REPAIR_HISTORY_ROUNDS)
        self._checked_at: float | None = None
        self._checks: tuple[range | None, range | None] = (None, None)
        """The results of the last two checks for more throughput."""

    def first_span(self, members: Sequence[SpanHolder], elders: frozenset[str] = frozenset(), on_gpu: bool = False) -> range:
        """Return the span that this node should claim as it joins. It is one of `members`. Raises OutOfCapacity.

        `elders` had made their claims when it arrived.
        """
        members = [member for member in members if not member.is_leaving]
        me = next(member for member in members if member.peer == self._peer)
        last = self._place
        if last and (last.stop > len(me.reach) or len(last) > me.reach[last.start] or last in self._planner.refused):
            last = None
        if last and self._completes_pipeline(me.pinned(last), members):
            return last  # One fresh speed test cannot be weighed against the timings of nodes that have served for long.
        if len(members) <= MAX_SMALL_SWARM:
            remembering = replace(me, span=me.span or last or range(0))
            planned = with_traffic([remembering if each is me else each for each in members])
            split = self._choice.choose(without_speed_noise(planned))
            if wanted := (split and split.spans.get(self._peer)) or last:
                return wanted
        if len(members) == 1 and (wanted := self._end_span(me.reach, with_head=on_gpu)):
            return wanted
        claimants = (each for each in members if each.span)
        claims = [LayerClaim(each.peer, each.holding(each.span, self._num_layers), not each.is_serving) for each in claimants]
        return choose_span(self._machine(me), fixed_spans(claims, self._peer, elders))

    def step(self, members: Sequence[SpanHolder], now: float, left: Set[str] = frozenset()) -> Decision:
        """Decide from the current records, which include this node's own. Call it every round, and obey each `switch`.

        `left` are peers that have announced their leave and are no longer members.
        """
        outlook, guessed = _Outlook(), set[str]()
        if len(members) <= MAX_SMALL_SWARM:
            self._reliability.observe(members, now)
            measured = with_traffic(self._without_brief_slowdowns(members, now))
            members = without_speed_noise(measured)
            guessed = {each.peer for each, was in zip(members, measured, strict=True) if each.speed != was.speed}
            outlook = self._plan(members, now)
        avoided = self._avoided(members)
        if outlook.serving:
            self._needed_at |= dict.fromkeys(outlook.serving.spans, now)
            self._last_served = outlook.serving
        awaited = self._needed_at.keys() - avoided - left
        self._needed_at = {peer: at for peer, at in self._needed_at.items() if peer in awaited and now - at < AWAY_ROUNDS}

        me, split = next(member for member in members if member.peer == self._peer), outlook.split
        if outlook.serving and me.peer in outlook.serving.spans:
            self._place = me.span
        if split is None or me.peer not in split.spans:
            self._faster_since = None
            self._reliability.wait_for((), now)
            if split is None and len(members) <= MAX_SMALL_SWARM and me.reach and me.span == self._place:
                return Decision()  # No move would complete the model, and the missing stage expects these layers.
            is_needed = split is None or (outlook.serving is not None and me.peer in outlook.serving.spans)
            return replace(self._seek_throughput(me, members, now), is_spare=not is_needed)
        self._checks = None, None
        if not outlook.is_claimed:
            self._faster_since = None
            return self._repair(me, members, split, now)
        self._reliability.wait_for((), now)
        if outlook.is_hand_over:
            return self._take_over(me, [each for each in members if each.peer not in avoided], split, now)
        # Wait for the timings of stages that may just be busy, and of newcomers that were given the benefit of the doubt.
        weighed = {*(outlook.serving or split).spans, *self._needed_at, *(guessed & split.spans.keys())}
        is_unsure = any(each.is_provisional for each in members if each.peer in weighed)
        is_reshuffle = outlook.serving is not None and outlook.serving.spans.keys() == split.spans.keys()
        stages = [each for each in members if each.peer in split.spans]
        may_be_noise = is_reshuffle and (may_be_equal(stages) or any(each.row_seconds for each in stages))
        evidence = math.inf if is_unsure else SLOWDOWN_ROUNDS if may_be_noise else PROPOSAL_ROUNDS
        return self._speed_up(me, members, split, now, evidence)

    # -- the four reasons to move --------------------------------------------------------------------------------------

    def _repair(self, me: SpanHolder, members: Sequence[SpanHolder], split: Split, now: float) -> Decision:
        """Take this node's part of `split` while no pipeline serves the model or is being loaded."""
        stages = [member for member in members if member.peer in split.spans]
        has_begun = any(not stage.is_serving for stage in stages)
        if not has_begun and self._absence(members, now) < REPAIR_ROUNDS:
            return Decision(is_planned=True)
        awaited = [stage.peer for stage in stages if stage.span != split.spans[stage.peer] and stage is not me]
        self._reliability.wait_for(awaited, now)
        wanted = split.spans[me.peer]
        if wanted == me.span:
            return Decision(is_planned=True, awaits_peers=bool(awaited))
        if wanted == me.next_span:  # A neighbour has gone first in a joint move.
            self._moves.add(now)
        elif self._repairs.is_rested(now):
            self._repairs.add(now)
            self._note_desertions(members, now)
            self._moves.rests_from = now  # or a move could follow at once, and its repair would have to wait
        else:
            return Decision(is_planned=True)
        return Decision(wanted, switch=True, is_planned=True)

    def _take_over(self, me: SpanHolder, staying: Sequence[SpanHolder], split: Split, now: float) -> Decision:
        """Propose this node's part of `split` while a stage that is about to go still serves, and switch when all are ready."""
        wanted = split.spans[me.peer]
        if wanted == me.span or not self._repairs.is_rested(now):
            return Decision(is_planned=True)
        switch = self._may_switch(me, staying, split)
        if switch:
            self._repairs.add(now)
        return Decision(wanted, switch, is_planned=True)

    def _speed_up(self, me: SpanHolder, members: Sequence[SpanHolder], split: Split, now: float, evidence: float) -> Decision:
        """Propose this node's part of `split` once that has been better for `evidence` rounds. Switch when all are ready."""
        wanted = split.spans[me.peer]
        # A newcomer's speed is an estimate until it serves, and it may never do so.
        has_newcomer = any(each.peer in split.spans and not (each.is_serving or each.is_ready) for each in members)
        is_held_back = me.is_serving and (has_newcomer or self._absence(members, now) < AWAY_ROUNDS)
        if wanted == me.span or is_held_back:
            self._faster_since = None
            return Decision(is_planned=True)
        if self._faster_since is None:
            self._faster_since = now
        # A node that is still downloading may drop layers, since that wastes nothing.
        is_downloading = not (me.is_serving or me.is_ready or me.span == self._place)
        only_drops = is_downloading and me.span.start <= wanted.start < wanted.stop <= me.span.stop
        if only_drops or wanted == me.next_span:
            evidence = PROPOSAL_ROUNDS
        if now - self._faster_since < evidence or not self._moves.is_rested(now):
            return Decision(is_planned=True)
        switch = self._may_switch(me, members, split)
        if switch:
            self._moves.add(now)
        return Decision(wanted, switch, is_planned=True)

    def _may_switch(self, me: SpanHolder, members: Sequence[SpanHolder], split: Split) -> bool:
        """Return whether the ready and the serving nodes would form a pipeline through this one that is as good as `split`."""
        if not me.is_serving:
            return True
        if not me.is_ready or me.next_span != split.spans[me.peer]:
            return False
        able = (each for each in members if each.is_ready or each.is_serving)
        pinned = [each.pinned(each.target if each.is_ready else each.span) for each in able]
        agreed = self._search.fastest(pinned, Bounds(split.context / AGREEMENT_SLACK if split.context < math.inf else 0.0))
        return agreed is not None and me.peer in agreed.spans and agreed.seconds <= AGREEMENT_MARGIN * split.seconds

    def _seek_throughput(self, me: SpanHolder, members: Sequence[SpanHolder], now: float) -> Decision:
        """Move alone to where the swarm needs this node much more."""
        if self._checked_at is None or not me.is_serving or not self._moves.is_rested(now):
            self._checked_at, self._checks = now, (None, None)
        # The download may have taken long, so the move is checked again when it has finished.
        is_due = me.is_ready or now - self._checked_at >= REBALANCE_ROUNDS * (1 + _jitter(me.peer))
        if is_due and me.is_serving:
            others = [each.holding(each.target, self._num_layers) for each in members if each is not me]
            machine = self._machine(me)
            noise = LINK_NOISE if any(each.row_seconds for each in members) else 1.0
            found = better_span(machine, machine.holding(me.span), others, noise * (1 + me.cache_seconds / PAYBACK_SECONDS))
            self._checked_at, self._checks = now, (self._checks[1], found)
        before, found = self._checks
        if found is None or found != before:
            return Decision()
        if me.is_ready:
            self._moves.add(now)
        return Decision(found, switch=me.is_ready)

    def _end_span(self, reach: bytes, *, with_head: bool) -> range | None:
        """Return the widest span at one end of the model whose remainder another node can serve, if any fits.

        The LM head belongs on the faster machine. A founder that guesses right will only shrink, and download nothing more.
        """
        count, refused = self._num_layers, self._planner.refused
        cuts = [cut for cut in range(1, len(reach)) if range(cut) not in refused and range(cut, count) not in refused]
        spans = (range(cut, count) if with_head else range(cut) for cut in cuts)
        return max((span for span in spans if len(span) <= reach[span.start]), key=len, default=None)

    def _machine(self, me: SpanHolder) -> Resources:
        return Resources(me.peer, self._planner, me.speed.layer_seconds, me.send_seconds)

    # -- the split -----------------------------------------------------------------------------------------------------

    def _plan(self, members: Sequence[SpanHolder], now: float) -> _Outlook:
        """Find the split that relies on as few doubtful peers as possible, and on no leaving one."""
        avoided, everyone = self._avoided(members), self._reliability.choices(members, now)
        choices = [[each for each in choice if each.peer not in avoided] for choice in everyone]
        choices.append([each for each in members if not each.is_leaving])  # A flapping peer is better than none.
        if (everyone, choices) != self._planned[0]:
            distinct = (choice for index, choice in enumerate(choices) if choice and choice not in choices[:index])
            split = next(filter(None, map(self._choice.choose, distinct)), None)
            serving = self._search.fastest([each.pinned(each.span) for each in members if each.is_serving])
            is_claimed, is_lasting = (self._form_pipeline(choice[0]) for choice in (everyone, choices))
            is_hand_over = not is_lasting and split is not None and avoided.isdisjoint(split.spans)
            if split and not split.spans.keys() <= {each.peer for each in everyone[0]}:
                # Even a repair would need a doubtful peer, such as one that loads slowly, so it would only change the cuts.
                is_claimed, is_hand_over = self._form_pipeline(members), is_hand_over and not self._form_pipeline(choices[1])
            self._planned = (everyone, choices), _Outlook(serving, split, is_claimed, is_hand_over)
        return self._planned[1]

    def _avoided(self, members: Sequence[SpanHolder]) -> frozenset[str]:
        return self._reliability.flapping | {each.peer for each in members if each.is_leaving}

    def _completes_pipeline(self, me: SpanHolder, members: Sequence[SpanHolder]) -> bool:
        """Return whether the spans of other members continue that of `me` to both ends of the model."""
        others = (each for each in members if each.span and each.peer != me.peer)
        around = [each for each in others if each.span.stop <= me.span.start or each.span.start >= me.span.stop]
        return bool(around) and self._form_pipeline([me, *around])

    def _form_pipeline(self, members: Sequence[SpanHolder]) -> bool:
        return not uncovered_layers(self._num_layers, [each.holding(each.span, self._num_layers) for each in members])

    # -- history -------------------------------------------------------------------------------------------------------

    def _without_brief_slowdowns(self, members: Sequence[SpanHolder], now: float) -> list[SpanHolder]:
        """Replace the times of links, and the compute times of serving nodes, with their recent minima."""
        earlier, self._minima = self._minima, {}

        def least(peer: str, what: Hashable, seconds: float) -> float:
            minimum = self._minima[peer, what] = earlier.get((peer, what)) or RecentMinimum(SLOWDOWN_ROUNDS)
            return minimum.add(seconds, now)

        steady = []
        for member in members:
            speed = member.speed
            if member.is_serving:
                speed = speed.scaled(least(member.peer, member.span, speed.layer_seconds) / speed.layer_seconds)
            round_trips = {other: least(member.peer, other, seconds) for other, seconds in member.round_trips.items()}
            row_seconds = {other: least(member.peer, (other, "row"), seconds) for other, seconds in member.row_seconds.items()}
            steady.append(replace(member, speed=speed, round_trips=round_trips, row_seconds=row_seconds))
        return steady

    def _note_desertions(self, members: Sequence[SpanHolder], now: float) -> None:
        """Blame the stages that have changed their layers, unless the loss of a stage explains that."""
        served, spans = self._last_served.spans if self._last_served else {}, {each.peer: each.span for each in members}
        if served.keys() <= spans.keys():
            self._reliability.note_desertions((peer for peer, span in served.items() if spans[peer] != span), now)
        self._last_served = None

    def _absence(self, members: Sequence[SpanHolder], now: float) -> float:
        """Return the time since the latest loss of a stage that has not returned; infinite if there is none."""
        present = {member.peer for member in members}
        return min((now - at for peer, at in self._needed_at.items() if peer not in present), default=math.inf)


class _MoveHistory:
    """The times of a node's recent moves."""

    def __init__(self, window: float) -> None:
        self._window = window
        self._times: list[float] = []
        self.rests_from = -math.inf

    def add(self, now: float) -> None:
        self._times = [*(time for time in self._times if now - time < self._window), now]
        self.rests_from = now

    def is_rested(self, now: float) -> bool:
        recent = sum(now - time < self._window for time in self._times)
        return now - self.rests_from >= PAUSE_ROUNDS[min(recent, len(PAUSE_ROUNDS) - 1)]


def _jitter(peer: str) -> float:
    """Hash a peer id to [0, 1). This staggers the checks, so that later peers see the moves of earlier ones."""
    return int.from_bytes(hashlib.sha256(peer.encode()).digest()[:4], "big") / 2**32
