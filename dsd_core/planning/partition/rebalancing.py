"""When a node changes its layers, and how neighbours move a shared boundary together. All times are in gossip rounds.

There is no coordinator. Each node computes the same splits from the peer records, and acts on its own part:

    propose    it advertises `next_span`, and downloads those layers while it serves the old ones
    ready      it advertises that the download is complete and, if the move is optional, that it is idle
    switch     once all movers are ready, it drains and reloads

The layers of a stage that is missing, leaving or flapping are taken over without that agreement, once it is no longer worth
waiting for (absent_stages.py). In a swarm of any size, a node takes the first of these that has a place for it:

    the fastest pipeline    which minimises a lone request's time per token (outlook.py)
    a further pipeline      which maximises throughput (teams.py)
    a replica               of the stages that limit the swarm most (placement.py)

No optional move pauses the model (continuity.py). If the best split would, its movers advertise what it gains and wait for an
owner's order, and all nodes plan around the serving stages. A node that no pipeline runs through becomes a replica meanwhile.
"""

import math
from collections.abc import Sequence, Set
from dataclasses import dataclass, replace
from functools import partial

from dsd_core.membership.record import BetterSplit
from dsd_core.planning.memory.memory_plan import MemoryPlanner
from dsd_core.planning.partition.absent_stages import AbsentStages
from dsd_core.planning.partition.continuity import Continuity, gain_of, pauses_model
from dsd_core.planning.partition.disjoint import DisjointPipelines
from dsd_core.planning.partition.flow import Connections
from dsd_core.planning.partition.hops import with_traffic
from dsd_core.planning.partition.joint_move import JointMove
from dsd_core.planning.partition.lone_move import REBALANCE_ROUNDS, LoneMove, LoneSpans
from dsd_core.planning.partition.members import SpanHolder, credible, without_speed_noise
from dsd_core.planning.partition.outlook import SLOWDOWN_ROUNDS, FastestPipeline, Outlook, candidates
from dsd_core.planning.partition.reliability import PeerReliability
from dsd_core.planning.partition.splits import MAX_SEARCHED, TEAM_STAGE_SECONDS, Split, SplitSearch
from dsd_core.planning.partition.teams import TeamPlanner

IDLE_ROUNDS, IDLE_ROUNDS_PER_CACHE_SECOND = 60.0, 10.0
"""How long a node must have had no request before an optional move. The more a conversation would take to prefill again, the
longer a pause in it is respected. The stages of a pipeline see the same requests, so they become idle together."""
PAUSE_ROUNDS = (0.0, 0.0, 5.0, 15.0, 45.0, 135.0, 405.0, 1215.0, 3600.0)
"""The rest before an optional move, by the number of recent ones. It bounds what false advertisements can cause."""
MOVE_HISTORY_ROUNDS = 86_400.0
"""How long a move counts as recent."""
TEAM_PLAN_ROUNDS = 10.0
"""The interval at which further pipelines are planned. A team must persist for REBALANCE_ROUNDS before it moves."""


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
    hides_readiness: bool = False
    """The node must not say that it is ready, since its neighbours would switch."""
    better_split: BetterSplit | None = None
    """The gain of a move that this node makes only on an owner's order."""


class Rebalancer:
    """The placement decisions of the node `peer`. `last` is the span that it served before it was restarted.

    The stages of a public swarm are seldom idle and may leave at any time, so there a newcomer begins as a replica.
    """

    def __init__(self, peer: str, planner: MemoryPlanner, last: range | None = None, *, is_public: bool = False) -> None:
        self._peer = peer
        self._is_public = is_public
        self._place = last
        """The span with which this node was last a stage."""
        self._planner = planner
        self._alone = LoneSpans(planner)
        self._num_layers = planner.num_layers
        self._search = SplitSearch(self._num_layers, planner.refused, stage_seconds=TEAM_STAGE_SECONDS)
        self._reliability = PeerReliability(peer)
        self._fastest = FastestPipeline(peer, self._search, self._reliability, is_public=is_public)
        self._teams = TeamPlanner(self._search)
        self._members: Sequence[SpanHolder] = ()
        """The members of the present round."""
        self._layout: tuple[Sequence[SpanHolder], DisjointPipelines] = (), DisjointPipelines()
        self._absent = AbsentStages(self._num_layers)
        self._last_served: dict[str, range] = {}
        self._before_repair: dict[str, range] = {}
        self._outdone: Set[str] = frozenset()
        """The stages of the split that this node has last proposed to leave, on the evidence of timed requests or to drop one
        of them. Another speed test is no reason to return to it."""
        self._aim: Split | None = None
        """The split that this node was part of in the last round."""
        self._team: Split | None = None
        self._team_since = self._team_planned_at = -math.inf
        self._is_idle = True
        self._continuity = Continuity(self._num_layers)
        self._newcomers: Set[str] = frozenset()
        """The nodes that were loading when a pipeline last served."""
        self._faster_since: float | None = None
        self._better_since: float | None = None
        """The time since which a split that needs a pause has been better."""
        self._better: tuple[range, BetterSplit] | None = None
        """This node's part of that split, with the gain as first advertised. Noise in it would be news for every peer."""
        self._moved_at: list[float] = []
        self._for_throughput, self._for_replica = LoneMove(), LoneMove()

    def first_span(self, members: Sequence[SpanHolder], elders: frozenset[str] = frozenset(), on_gpu: bool = False) -> range:
        """Return the span that this node should claim as it joins. It is one of `members`. Raises OutOfCapacity.

        `elders` had made their claims when it arrived.
        """
        members = [member for member in members if not member.is_leaving]
        me = next(member for member in members if member.peer == self._peer)
        wanted = self._planned_span(me, members, elders, on_gpu)
        if self._is_public and self._form_pipeline([each for each in members if each.is_serving]):
            connections = Connections(self._num_layers, (each.span for each in members if each is not me))
            if wanted not in connections and (alone := self._alone.first(me, members, elders)) in connections:
                return alone
        return wanted

    def _planned_span(self, me: SpanHolder, members: Sequence[SpanHolder], elders: frozenset[str], on_gpu: bool) -> range:
        """Return the span that this node should have in the end, even if other nodes must move for it."""
        last = self._place
        if last and (last.stop > len(me.reach) or len(last) > me.reach[last.start] or last in self._planner.refused):
            last = None
        if last and self._completes_pipeline(me.pinned(last), members):
            return last  # One fresh speed test cannot be weighed against the timings of nodes that have served for long.
        me = replace(me, span=me.span or last or range(0))
        members = [me if each.peer == self._peer else each for each in members]
        layout = DisjointPipelines.of(members, self._num_layers)
        planned = candidates(members, layout)
        if len(planned) <= MAX_SEARCHED:
            planned = without_speed_noise(with_traffic(planned))
        split = self._fastest.choose(planned) if any(each.peer == me.peer for each in planned) else None
        if wanted := (split and split.spans.get(self._peer)) or last:
            return wanted
        if wanted := self._alone.at_end(me.reach, with_head=on_gpu):
            # A founder that gave up its end for an early peer would leave its user in the middle of the pipeline.
            is_undisputed = wanted == me.span and all(set(wanted).isdisjoint(each.span) for each in members if each is not me)
            if len(members) == 1 or (is_undisputed and split is None):
                return wanted
        earlier = [each for each in members if each.is_serving or each.peer in elders or each.peer <= self._peer]
        if team := self._plan_team(earlier, layout, set(split.spans if split else ())):
            return team.spans[self._peer]
        return self._alone.first(me, members, elders)

    def step(
        self,
        members: Sequence[SpanHolder],
        now: float,
        given_up: Set[str] = frozenset(),
        quiet: float = math.inf,
        stopped: Set[str] = frozenset(),
        *,
        is_ordered: bool = False,
    ) -> Decision:
        """Decide from the current records, which include this node's own. Call it every round, and obey each `switch`.

        `given_up` are peers that nobody waits for, such as paused ones. `quiet` is the time since this node last worked for
        a request. `stopped` are peers that have left after announcing it, and may only be restarting.
        `is_ordered` says that an owner accepts a pause for the better split that nodes advertise.
        """
        me = next(member for member in members if member.peer == self._peer)
        self._is_idle = quiet >= IDLE_ROUNDS + IDLE_ROUNDS_PER_CACHE_SECOND * me.cache_seconds
        self._members = members
        self._continuity.observe(me, members, now)
        self._absent.note_stopped(stopped)
        may_pause = is_ordered and any(each.awaits_order for each in members)
        decision = self._follow_splits(me, members, now, given_up, may_pause=may_pause)
        if decision.switch or not self._is_left_out(me, decision.next_span or me.span, members) or not self._is_rested(now):
            self._for_replica.forget()
        elif replica := self._for_replica.confirmed(me, partial(self._alone.replica, me, members), now):
            is_ready = me.is_ready and me.next_span == replica
            decision = self._when_unnoticed(me, Decision(replica, switch=is_ready, is_spare=True), now)
        if decision.switch:
            self._better = self._better_since = None
        return replace(decision, better_split=self._better[1] if self._better else None)

    def _follow_splits(
        self, me: SpanHolder, members: Sequence[SpanHolder], now: float, given_up: Set[str], *, may_pause: bool
    ) -> Decision:
        self._reliability.observe(members, now)
        avoided = self._reliability.flapping.keys() | {each.peer for each in members if each.is_leaving}
        if (staying := [each for each in members if each.peer not in avoided]) != self._layout[0]:
            self._layout = staying, DisjointPipelines.of(staying, self._num_layers)
        outlook = self._fastest.outlook(members, self._layout[1], avoided, now)
        self._note_stages(members, outlook, given_up, now)

        restored = self._restored(outlook, avoided)
        unpaused = self._fastest.without_pause(outlook, avoided, now) if self._pauses(outlook.split, outlook) else outlook
        self._note_better_split(me, restored or outlook.split, outlook, unpaused.split, now)
        if me.is_serving and not may_pause:  # A node that is loading pauses nothing, and the order may come before it is done.
            outlook = unpaused

        split = outlook.split
        is_planned = split is not None and me.peer in split.spans
        is_spare = not is_planned and me.peer not in outlook.serving and (split is not None or outlook.is_claimed)
        if split and outlook.is_hand_over:  # It includes flapping peers if no others can take over.
            staying = [each for each in members if each.peer not in avoided or each.peer in split.spans]
        if self._aim and (move := JointMove.of(self._aim, self._reliability.prompt(staying, now))).is_under_way:
            if move.is_ready or (move.has_begun and not self._form_pipeline(members)):
                return replace(self._finish(me, members, move, now), is_spare=is_spare)
            if self._aim is self._team and not is_planned and not self._continuity.is_needed:
                return replace(self._join_team(me, move, now), is_spare=is_spare)
        if restored and (may_pause or not self._pauses(restored, outlook)):
            # The proposal tells the returned stages that they are needed, so it does not wait until this node is idle.
            self._aim, wanted = restored, restored.spans.get(me.peer, me.span)
            may_reload = may_pause or (self._is_idle and self._continuity.may_reload)
            return Decision(None if wanted == me.span else wanted, is_planned=True, hides_readiness=not may_reload)
        if split and is_planned:
            self._aim, self._team = split, None
            self._for_throughput.forget()
            return self._serve_fastest(members, outlook, split, now, may_pause=may_pause)
        self._faster_since = None
        self._reliability.wait_for((), now)
        return replace(self._serve_elsewhere(me, members, outlook, now), is_spare=is_spare)

    def _restored(self, outlook: Outlook, avoided: Set[str]) -> Split | None:
        """Return the split from before this node's last repair, if the swarm should go back to it."""
        is_planned = outlook.split is not None and self._peer in outlook.split.spans
        if is_planned and outlook.serving and avoided.isdisjoint(self._before_repair):
            return self._fastest.restored(self._before_repair, outlook)
        return None

    def _pauses(self, split: Split | None, outlook: Outlook) -> bool:
        """Return whether `split` is optional, and would pause the model. The loss of a stage forces a move at any price."""
        is_optional = outlook.is_claimed and not outlook.is_hand_over
        return split is not None and is_optional and pauses_model(split, self._members, self._num_layers)

    def _note_better_split(self, me: SpanHolder, split: Split | None, outlook: Outlook, kept: Split | None, now: float) -> None:
        """Note this node's part of `split` if only the pause speaks against it. `kept` is the best split without one."""
        wanted = split.spans.get(me.peer, me.span) if split else me.span
        is_restored = split is not outlook.split
        is_mover = wanted != me.span and me.peer in outlook.serving and self._pauses(split, outlook)
        is_obeying = self._better is not None and self._better[0] == wanted == me.next_span
        if not (split and is_mover and (is_restored or is_obeying or self._is_convincing(outlook, split))):
            self._better = self._better_since = None
            return
        if self._better_since is None:
            self._better_since = now
        has_lasted = is_restored or (now - self._better_since >= _evidence_rounds(outlook, split) and self._is_rested(now))
        if has_lasted and not (self._better and self._better[0] == wanted):
            self._better = wanted, gain_of(split, kept)

    def _serve_fastest(
        self, members: Sequence[SpanHolder], outlook: Outlook, split: Split, now: float, *, may_pause: bool
    ) -> Decision:
        """Move towards this node's part of the fastest pipeline, as soon as the reason for the move allows."""
        planned = outlook.members
        me = next(each for each in planned if each.peer == self._peer)
        move = JointMove.of(split, planned)
        if not outlook.is_claimed or outlook.is_hand_over:
            self._faster_since = None
            if waiting := self._wait_for_return(me, move) or self._wait_for_outage(me, split):
                return waiting
        if not outlook.is_claimed:
            return self._finish(me, members, move, now)
        self._reliability.wait_for((), now)
        if outlook.is_hand_over:
            wanted = split.spans[me.peer]
            return Decision(is_planned=True) if wanted == me.span else Decision(wanted, not me.is_serving, is_planned=True)
        if may_pause and me.is_serving:
            return self._obey_order(me, outlook, move)
        return self._speed_up(me, outlook, split, now)

    def _serve_elsewhere(self, me: SpanHolder, members: Sequence[SpanHolder], outlook: Outlook, now: float) -> Decision:
        """Move towards this node's part of a further pipeline, or else alone."""
        self._aim = None
        staying, layout = self._layout
        if not outlook.is_claimed and outlook.split is None and me.reach and me.span == self._place:
            return Decision()  # No move would complete the model, and the missing stage expects these layers.
        if me.peer in outlook.serving or self._absent.are_expected or self._continuity.is_needed:
            self._team = None
            self._for_throughput.forget()
            return Decision()
        if now - self._team_planned_at >= TEAM_PLAN_ROUNDS:
            reserved = {*outlook.serving, *(outlook.split.spans if outlook.split else ())}
            team = self._plan_team(self._reliability.wary(staying), layout, reserved) if outlook.is_claimed else None
            if team and not (self._team and self._team.spans.keys() == team.spans.keys()):
                self._team_since = now
            self._team, self._team_planned_at = team, now
        if self._team:
            self._aim = self._team
            self._for_throughput.forget()
            return self._join_team(me, JointMove.of(self._team, staying), now)
        return Decision() if layout.pipeline_of(me.peer) else self._seek_throughput(me, members, now)

    def _plan_team(self, members: Sequence[SpanHolder], layout: DisjointPipelines, fastest: Set[str]) -> Split | None:
        """Plan without the nodes of the `fastest` pipeline. Beyond MAX_SEARCHED nodes, not all know its next split."""
        if sum(map(len, (*layout.pipelines, layout.free))) > MAX_SEARCHED:
            fastest = {stage.peer for pipeline in layout.pipelines[:1] for stage in pipeline}
        members = credible(members)
        untimed = {stage.peer for stages in layout.pipelines for stage in stages if stage.is_estimated and stage.is_serving}
        free = (each for each in members if each.peer not in fastest)
        others = [each.pinned(each.span) if each.peer in untimed else each for each in free]
        return self._teams.split_for(self._peer, others, [each for each in members if each.peer in fastest])

    # -- the reasons to move -------------------------------------------------------------------------------------------

    def _wait_for_return(self, me: SpanHolder, move: JointMove) -> Decision | None:
        """Keep this node's layers, unless `move` is a better prospect than an absent stage, or another node has begun it.

        Its part of `move` is downloaded once the absence is too long for a brief outage. Spare nodes replace a stage that has
        announced its stop as soon as they have its layers, since the other stages lose nothing by that.
        """
        price, wanted = self._absent.price_of(move.split, move.movers), move.split.spans[me.peer]
        has_begun = move.has_begun or any(not each.is_serving and each.peer not in self._newcomers for each in move.stages)
        if has_begun or not self._absent.are_worth_waiting_for(price.total, move.stages):
            return None
        if self._absent.have_all_stopped and self._absent.are_spares(move.movers):
            if not all(each.is_serving for each in move.stages):
                return None  # A node that is loading can prepare no other layers meanwhile.
            return Decision(None if wanted == me.span else wanted, is_planned=True)
        is_brief = self._absent.are_worth_waiting_for(price.interruption, move.stages)
        downloads = wanted != me.span and me.is_serving and not is_brief
        return Decision(wanted if downloads else None, is_planned=True, hides_readiness=True)

    def _wait_for_outage(self, me: SpanHolder, split: Split) -> Decision | None:
        """Only download this node's part of a repair while an unreliable stage serves. Its next outage makes the move free."""
        staying = [each for each in self._members if not each.is_leaving]
        if not (me.is_serving and pauses_model(split, staying, self._num_layers)):
            return None
        wanted = split.spans[me.peer]
        return Decision(None if wanted == me.span else wanted, is_planned=True, hides_readiness=True)

    def _finish(self, me: SpanHolder, members: Sequence[SpanHolder], move: JointMove, now: float) -> Decision:
        """Switch to this node's part of `move`, and note which peers have yet to follow."""
        awaited = [stage.peer for stage in move.movers if stage.peer != me.peer]
        self._reliability.wait_for(awaited, now)
        wanted = move.split.spans[me.peer]
        if wanted == me.span:
            return Decision(is_planned=True, awaits_peers=bool(awaited))
        staying = {each.peer for each in members if each.is_serving and not each.is_leaving}
        if self._last_served.keys() - move.split.spans.keys() - staying:
            self._before_repair, self._outdone = self._last_served, frozenset()
        elif move.split.spans == self._before_repair:
            self._before_repair = {}
        if wanted == me.next_span:  # It is a joint move that this node has prepared.
            self._moved_at.append(now)
        else:
            self._note_desertions(members, now)
        return Decision(wanted, switch=True, is_planned=True)

    def _obey_order(self, me: SpanHolder, outlook: Outlook, move: JointMove) -> Decision:
        """Propose this node's part of the split that an owner has ordered, whether the node is in use or not."""
        wanted = move.split.spans[me.peer]
        if wanted == me.span or self._absent.are_expected:
            return Decision(is_planned=True)
        self._note_outdone(me, outlook, move.split)
        return Decision(wanted, is_planned=True)

    def _speed_up(self, me: SpanHolder, outlook: Outlook, split: Split, now: float) -> Decision:
        """Propose this node's part of a better split once the swarm is at rest. `step` switches when all are ready."""
        wanted = split.spans[me.peer]
        if wanted == me.span:
            may_move = False
        elif me.is_serving:
            may_move = wanted == me.next_span or self._is_convincing(outlook, split)
        else:  # A node that is still downloading may drop layers, since that wastes nothing.
            may_move = not (me.is_ready or me.span == self._place) and set(wanted) < set(me.span)
            may_move &= not self._would_be_left_out(me, wanted, outlook)
        if not may_move:
            self._faster_since = None
            return Decision(is_planned=True)
        if self._faster_since is None:
            self._faster_since = now
        has_lasted = wanted == me.next_span or now - self._faster_since >= _evidence_rounds(outlook, split)
        if not (has_lasted and self._is_rested(now)):
            return Decision(is_planned=True)
        self._note_outdone(me, outlook, split)
        return self._when_unnoticed(me, Decision(wanted, switch=not me.is_serving, is_planned=True), now)

    def _is_convincing(self, outlook: Outlook, split: Split) -> bool:
        """Return whether serving nodes have good reason to move to `split` now."""
        stages = [each for each in outlook.members if each.peer in split.spans]
        # One move ends before another begins. A newcomer may also never finish loading.
        is_at_rest = bool(outlook.serving) and all(each.is_serving for each in stages) and not self._absent.are_expected
        # New layers are untimed at first, so a machine that was clearly faster may seem only equal again.
        is_untimed = any(each.is_estimated for each in stages if each.peer in outlook.serving or each.peer == self._peer)
        goes_back = is_untimed and split.spans.keys() == self._outdone
        return is_at_rest and not (goes_back or self._fastest.rests_on_estimates(outlook))

    def _note_outdone(self, me: SpanHolder, outlook: Outlook, split: Split) -> None:
        drops_a_stage = not outlook.serving <= split.spans.keys()
        if me.is_serving and (drops_a_stage or not me.is_estimated):
            self._outdone = outlook.serving

    def _would_be_left_out(self, me: SpanHolder, wanted: range, outlook: Outlook) -> bool:
        """Return whether a replica of serving stages would be in no pipeline with `wanted`, until those have moved too."""
        present = Connections(self._num_layers, (each.span for each in outlook.members if each.peer != me.peer))
        return bool(outlook.serving) and me.span in present and wanted not in present

    def _when_unnoticed(self, me: SpanHolder, decision: Decision, now: float) -> Decision:
        """Put off an optional move while this node is in use, or the model needs it. A download that has begun goes on."""
        if not self._is_idle:
            begun = me.next_span if decision.next_span == me.next_span else None
            return replace(decision, next_span=begun, switch=False, hides_readiness=True)
        if not self._continuity.may_reload:
            return replace(decision, switch=False, hides_readiness=True)
        if decision.switch:
            self._moved_at.append(now)
        return decision

    def _join_team(self, me: SpanHolder, move: JointMove, now: float) -> Decision:
        """Propose this node's part of a further pipeline once its team has lasted. `step` switches when all are ready."""
        wanted = move.split.spans[me.peer]
        is_sure = now - self._team_since >= REBALANCE_ROUNDS and all(stage.is_serving for stage in move.stages)
        proposes = wanted == me.next_span or (is_sure and self._is_rested(now))
        return self._when_unnoticed(me, Decision(wanted if proposes and wanted != me.span else None, is_planned=True), now)

    def _seek_throughput(self, me: SpanHolder, members: Sequence[SpanHolder], now: float) -> Decision:
        """Move alone to where the swarm needs this node much more."""
        if not self._is_rested(now):
            self._for_throughput.forget()
        found = self._for_throughput.confirmed(me, partial(self._alone.better, me, members), now)
        return self._when_unnoticed(me, Decision(found, switch=me.is_ready), now) if found else Decision()

    def _is_left_out(self, me: SpanHolder, wanted: range, members: Sequence[SpanHolder]) -> bool:
        """Return whether no pipeline runs through this node, nor would through `wanted` after the moves that peers propose."""
        others = [each for each in members if each.peer != me.peer]
        present = Connections(self._num_layers, (each.span for each in others))
        if not (me.reach and present.has_pipeline) or me.span in present or self._absent.are_expected:
            return False
        return wanted not in Connections(self._num_layers, (each.target for each in others))

    def _completes_pipeline(self, me: SpanHolder, members: Sequence[SpanHolder]) -> bool:
        """Return whether the spans of other members continue that of `me` to both ends of the model."""
        others = (each for each in members if each.span and each.peer != me.peer)
        around = [each for each in others if each.span.stop <= me.span.start or each.span.start >= me.span.stop]
        return bool(around) and self._form_pipeline([me, *around])

    def _form_pipeline(self, members: Sequence[SpanHolder]) -> bool:
        return Connections(self._num_layers, (each.span for each in members)).has_pipeline

    # -- history -------------------------------------------------------------------------------------------------------

    def _note_stages(self, members: Sequence[SpanHolder], outlook: Outlook, given_up: Set[str], now: float) -> None:
        """Remember the stages that this node would wait for if they vanished."""
        own = self._layout[1].pipeline_of(self._peer)
        stages = {*outlook.serving, *(stage.peer for stage in own if all(each.is_serving for each in own))}
        self._absent.observe(members, stages, self._reliability.flapping, given_up, now)
        if outlook.serving:
            self._last_served = {each.peer: each.span for each in members if each.peer in outlook.serving}
            self._newcomers = {each.peer for each in members if not each.is_serving and not each.next_span}
        if self._peer in stages:
            self._place = next(each.span for each in members if each.peer == self._peer)

    def _note_desertions(self, members: Sequence[SpanHolder], now: float) -> None:
        """Blame the stages that have changed their layers, unless the loss of a stage explains that."""
        served, spans = self._last_served, {each.peer: each.span for each in members}
        if served.keys() <= spans.keys():
            self._reliability.note_desertions((peer for peer, span in served.items() if spans[peer] != span), now)
        self._last_served = {}

    def _is_rested(self, now: float) -> bool:
        recent = self._moved_at = [time for time in self._moved_at if now - time < MOVE_HISTORY_ROUNDS]
        return not recent or now - recent[-1] >= PAUSE_ROUNDS[min(len(recent), len(PAUSE_ROUNDS) - 1)]


def _evidence_rounds(outlook: Outlook, split: Split) -> float:
    """Return how long `split` must have been better. A busy spell or a congested link may explain a mere change of cuts."""
    stages = [each for each in outlook.members if each.peer in split.spans]
    may_be_noise = len({each.gpu for each in stages}) == 1 or any(each.row_seconds for each in stages)
    return SLOWDOWN_ROUNDS if may_be_noise and outlook.serving == split.spans.keys() else 0.0
