"""The lanes of a session. Replicas, standby lanes and failover share one mechanism.

    LaneOpened --> cold --(has answered, keeps up)--> warm --LaneLost, CloseLane--> gone
                     \\                                /
                      draining, or overdue: served or heard until another lane is warm

Lanes are ranked. The first `serving` warm lanes serve, and the others stand by. When one is lost, the next in rank serves at
once, so the code that opens a lane need not know its role.

A standby lane gets its tokens in chunks, and its verdict for the last one of each is a heartbeat.

While the policy has no use for replicas, one lane serves, and those that do not stand by rest: they stay open, but get no
frames. One that is needed again prefills what it lacks. If a stage ends its idle session, it is replaced like any lost lane.
"""

from collections.abc import Iterable, Sequence
from itertools import islice

from dsd_core.speculation.events import Action, CloseLane, LaneOpened, LanePrefilled, OpenLane, Prune, Send
from dsd_core.speculation.ids import LaneId, TreeTokenId
from dsd_core.speculation.lane import Lane
from dsd_core.speculation.round_clock import RoundClock, round_timeout
from dsd_core.speculation.tree import TokenTree, TreeToken

MIN_FREE_KV_TOKENS = 64
"""The free KV tokens below which a lane counts as nearly full. It can commit that many while its replacement prefills."""
PREDICTED_ROWS = 4
"""The rows of the typical round whose predicted time sets a lane's first timeout."""


class Lanes:
    """The open lanes of one session: up to `serving` lanes that verify drafts, and `standby` more kept warm for failover."""

    def __init__(self, tree: TokenTree, *, serving: int, standby: int, round_seconds: float) -> None:
        self._tree = tree
        self._serving = serving
        self._standby = standby
        self._wanted = serving + standby
        self.uses_replicas = True
        """See `Lookahead.uses_replicas`."""
        self._round_seconds = round_seconds
        self._lanes: dict[LaneId, Lane] = {}
        self._opening = 0
        self._margin = 1.0
        """The factor on first timeouts. It doubles when one expires, or slow lanes would keep replacing each other."""

    @property
    def all(self) -> Sequence[Lane]:
        return list(self._lanes.values())

    @property
    def deadline(self) -> float | None:
        """The earliest time at which a lane becomes overdue, or None if no verdict is pending."""
        return min((lane.clock.deadline for lane in self._owing()), default=None)

    @property
    def staying(self) -> int:
        """The number of lanes that need no replacement."""
        return sum(not lane.is_leaving for lane in self._lanes.values())

    @property
    def has_replicas(self) -> bool:
        """Whether several lanes may serve at once. A lane that stands by, or replaces another, is no replica."""
        return self._serving > 1 and self.staying > 1

    def get(self, lane: LaneId) -> Lane | None:
        return self._lanes.get(lane)

    def opened(self, event: LaneOpened) -> None:
        costs, first_timeout = event.costs, None
        if event.sends_keepalives and all(costs.stages):
            compute_seconds = sum(curve.seconds(PREDICTED_ROWS) for curve in costs.stages if curve)
            first_timeout = self._margin * round_timeout(compute_seconds + (costs.network_seconds or 0.0))
        row_seconds = costs.transfer_seconds(1) + costs.tap_seconds
        clock = RoundClock(self._round_seconds, row_seconds=row_seconds, first_timeout=first_timeout)
        lane = self._lanes[event.lane] = Lane(event.lane, clock, event.held, event.highest, event.capacity, costs)
        lane.match_cached_prefix(self._tree)
        lane.ahead.on_advertised(costs)
        self._opening = max(0, self._opening - 1)

    def lost(self, lane: LaneId) -> None:
        self._lanes.pop(lane, None)

    def wait_for_capacity(self, lane_id: LaneId, now: float) -> None:
        lane = self._lanes.get(lane_id)
        if lane is not None:
            lane.clock.wait_for_capacity(now)
            lane.overdue &= now >= lane.clock.deadline or lane.clock.first_timeout is None

    def postpone(self, seconds: float) -> None:
        """Move every deadline by a time for which the session itself has paused."""
        for lane in self._lanes.values():
            lane.clock.deadline += seconds

    def note_prefill(self, event: LanePrefilled, now: float) -> None:
        if (lane := self._lanes.get(event.lane)) is not None:
            lane.clock.on_open(now)
            lane.note_prefill(self._tree, event.node, now)

    def refute(self, drafts: Iterable[TreeToken]) -> int:
        """Note drafts that will never be committed, for `prunes`. Returns how many of them had been sent."""
        drafts = list(drafts)
        sent: set[TreeTokenId] = set()
        for lane in self._lanes.values():
            for draft in drafts:
                if number := lane.number(draft.id):
                    sent.add(draft.id)
                    if draft.judge != lane.id:
                        lane.refuted.append(number)
        return len(sent)

    def prunes(self) -> list[Action]:
        """Return a Prune for each lane with newly refuted drafts in flight."""
        actions: list[Action] = []
        for lane in self._lanes.values():
            if lane.refuted:
                actions.append(Prune(lane.id, tuple(lane.refuted)))
                lane.refuted.clear()
        return actions

    def end_runs(self, but: Lane | None = None) -> list[Action]:
        """Return the frames that stop all other lanes from decoding ahead."""
        return [Send(lane.id, frame) for lane in self._lanes.values() if lane is not but and (frame := lane.end_run())]

    def clear_in_flight(self) -> None:
        """Forget everything in flight, at the start or end of a request."""
        for lane in self._lanes.values():
            lane.fed = None
            lane.refuted.clear()
            lane.ahead.forget()
            lane.clock.forget_flights()

    def ranked(self) -> list[Lane]:
        """Return the lanes by preference: responsive before overdue, warm before cold, staying before draining, then oldest."""
        return sorted(self._lanes.values(), key=lambda lane: (lane.overdue, not lane.is_warm(self._tree), lane.draining))

    def serving(self) -> tuple[Lane, ...]:
        """Return the serving lanes, the leading one first. If none is warm, the best cold lane serves."""
        able = [lane for lane in self._lanes.values() if self._can_serve(lane)]
        if len(able) <= 1:  # The usual case, on every event.
            return tuple(able)
        able.sort(key=lambda lane: lane.draining)
        warm = (lane for lane in able if lane.is_warm(self._tree))
        return tuple(islice(warm, self._serving if self.uses_replicas else 1)) or (able[0],)

    def any_serving(self) -> bool:
        """Return whether `serving` would return a lane, without ranking them."""
        return any(map(self._can_serve, self._lanes.values()))

    def lagging(self) -> list[Lane]:
        """Return the lanes that need a catch-up frame. The leading lane catches up with its next regular frame instead."""
        if len(self._lanes) == 1:
            return []
        behind = {lane.id for lane in self._kept_in_step() if lane.needs_catch_up(self._tree)}
        return [lane for lane in self.ranked()[1:] if lane.id in behind] if behind else []

    def _kept_in_step(self) -> list[Lane]:
        """Return the staying lanes that do not rest. None rests before its first verdict: stages close an unused session."""
        staying = [lane for lane in self._lanes.values() if not lane.is_leaving]
        if self.uses_replicas:
            return staying
        staying.sort(key=lambda lane: not lane.is_warm(self._tree))
        needed = 1 + self._standby
        return staying[:needed] + [lane for lane in staying[needed:] if not lane.answered]

    def is_verifying(self, token_id: TreeTokenId) -> bool:
        """Return whether a tree token has been sent to a serving lane that is neither draining nor overdue."""
        return any(lane.has_seen(token_id) for lane in self.serving() if not lane.is_leaving)

    def mark_overdue(self, now: float) -> list[Action]:
        """Mark lanes that missed their deadline. Each may only be slow, so it stays open until another is warm or overdue."""
        late = [lane for lane in self._owing() if lane.clock.is_overdue(now)]
        closing = [lane for lane in self._lanes.values() if lane.overdue] if late else []
        for lane in late:
            lane.overdue = True
            self._margin *= 1.0 if lane.answered else 2.0
        return self._close(closing)

    def changes(self, remaining: int) -> list[Action]:
        """Return the actions that close and open lanes, given that up to `remaining` tokens are still to be generated.

        A nearly full lane starts draining while it has enough KV capacity to serve until its replacement is ready.
        """
        is_complete = len(self._lanes) == self._wanted
        for lane in self._lanes.values():
            lane.draining |= not lane.has_capacity(self._tree, min(MIN_FREE_KV_TOKENS, remaining))
            is_complete &= not lane.is_leaving
        if is_complete:
            return []  # The usual case. This runs on every event, and ranking many lanes is slow.
        staying = [lane for lane in self.ranked() if not lane.is_leaving]
        closing = staying[self._wanted :]
        if any(lane.is_warm(self._tree) for lane in staying):
            closing += [lane for lane in self._lanes.values() if lane.is_leaving]
        there = len(staying) + self._opening
        places = range(there, max(there, self._wanted))
        self._opening += len(places)
        # If no lane stays, the first new one may use any stages, even those of the lanes that it replaces.
        opening = [OpenLane(replica=place < self._serving and (place > there or bool(staying))) for place in places]
        return [*self._close(closing), *opening]

    def _can_serve(self, lane: Lane) -> bool:
        return not lane.overdue and lane.has_capacity(self._tree)

    def _close(self, lanes: Sequence[Lane]) -> list[Action]:
        for lane in lanes:
            del self._lanes[lane.id]
        return [CloseLane(lane.id) for lane in lanes]

    def _owing(self) -> list[Lane]:
        return [lane for lane in self._lanes.values() if not lane.overdue and lane.has_pending_verdict(self._tree)]
