"""The lanes of a session: replicas, stand-ins and their changing of places, all one mechanism.

    LaneOpened --> cold --(has answered, keeps up)--> warm --LaneLost, CloseLane--> gone
                     \\                                /
                      draining, or overdue: served or heard until another lane is warm

The lanes are ranked, and the first `serving` of those that are warm serve; the others stand by. So when one is lost the next
in rank serves at once, and whoever opens a lane need not know what for.
"""

from collections.abc import Iterable, Sequence

from dsd_core.decoding.events import Action, CloseLane, LaneOpened, LanePrefilled, OpenLane, Prune
from dsd_core.decoding.ids import LaneId, NodeId
from dsd_core.decoding.lane import Lane
from dsd_core.decoding.round_clock import RoundClock
from dsd_core.decoding.tree import TokenTree, TreeNode

ROOM_TO_MOVE = 64
"""Tokens of room below which a lane counts as nearly full. It may commit as many while another one reads the text."""


class Lanes:
    """All open lanes of one session. `wanted` is how many it likes to have, `serving` how many of them may serve."""

    def __init__(self, tree: TokenTree, *, serving: int, standby: int, round_seconds: float) -> None:
        self._tree = tree
        self._serving = serving
        self._wanted = serving + standby
        self._round_seconds = round_seconds
        self._lanes: dict[LaneId, Lane] = {}
        self._opening = 0

    @property
    def all(self) -> Sequence[Lane]:
        return list(self._lanes.values())

    @property
    def deadline(self) -> float | None:
        """When the first of them is overdue."""
        return min((lane.clock.deadline for lane in self._owing()), default=None)

    def get(self, lane: LaneId) -> Lane | None:
        return self._lanes.get(lane)

    def opened(self, event: LaneOpened) -> None:
        clock = RoundClock(self._round_seconds)
        lane = self._lanes[event.lane] = Lane(event.lane, clock, event.held, event.highest, event.capacity)
        lane.recognise(self._tree)
        self._opening = max(0, self._opening - 1)

    def lost(self, lane: LaneId) -> None:
        self._lanes.pop(lane, None)

    def wait_for_room(self, lane_id: LaneId, now: float) -> None:
        lane = self._lanes.get(lane_id)
        if lane is not None:
            lane.clock.wait_for_room(now)

    def note_prefill(self, event: LanePrefilled, now: float) -> None:
        if (lane := self._lanes.get(event.lane)) is not None:
            lane.note_prefill(self._tree, event.node, now)

    def refute(self, drafts: Iterable[TreeNode]) -> int:
        """Note drafts that will never be committed, for `prunes`. Returns how many of them had been sent."""
        sent = [draft for draft in drafts if self.have_seen(draft.id)]
        for lane in self._lanes.values():
            lane.refuted += [number for draft in sent if draft.judge != lane.id and (number := lane.number(draft.id))]
        return len(sent)

    def prunes(self) -> list[Action]:
        """Return a Prune for each lane with newly refuted drafts in flight."""
        actions: list[Action] = []
        for lane in self._lanes.values():
            if lane.refuted:
                actions.append(Prune(lane.id, tuple(lane.refuted)))
                lane.refuted.clear()
        return actions

    def await_nothing(self) -> None:
        """Forget everything in flight, at the start or end of a request."""
        for lane in self._lanes.values():
            lane.fed = None
            lane.refuted.clear()
            lane.clock.forget_flights()

    def ranked(self) -> list[Lane]:
        """Whoever answers comes first, whoever keeps up before whoever does not, the older before the younger."""
        return sorted(self._lanes.values(), key=lambda lane: (lane.overdue, not lane.is_warm(self._tree), lane.draining))

    def serving(self) -> tuple[Lane, ...]:
        """Those that serve, the leading one first. Where none is warm, one serves that will be."""
        able = [lane for lane in self.ranked() if not lane.overdue and lane.has_room(self._tree)]
        warm = [lane for lane in able if lane.is_warm(self._tree)]
        return tuple(warm[: self._serving] or able[:1])

    def hungry(self) -> list[Lane]:
        """Those that are to be fed. The leading lane gets what it lacks with its next frame."""
        return [lane for lane in self.ranked()[1:] if not lane.leaves and lane.hungers(self._tree)]

    def have_seen(self, node: NodeId) -> bool:
        """One of them was sent it."""
        return any(lane.has_seen(node) for lane in self._lanes.values())

    def are_asked(self, node: NodeId) -> bool:
        """What follows it will be heard from a lane that serves and stays, or that lane will be found overdue."""
        return any(lane.has_seen(node) for lane in self.serving() if not lane.leaves)

    def mark_overdue(self, now: float) -> list[Action]:
        """A lane that is overdue may only be slow: it is heard until another is warm, or overdue as well."""
        late = [lane for lane in self._owing() if lane.clock.is_overdue(now)]
        closing = [lane for lane in self._lanes.values() if lane.overdue] if late else []
        for lane in late:
            lane.overdue = True
        return self._close(closing)

    def changes(self, remaining: int) -> list[Action]:
        """Which lanes to close, and how many to open, where so many tokens may still come. A lane that is nearly full leaves
        while it has room to go on meanwhile."""
        for lane in self._lanes.values():
            lane.draining |= not lane.has_room(self._tree, min(ROOM_TO_MOVE, remaining))
        staying = [lane for lane in self.ranked() if not lane.leaves]
        closing = staying[self._wanted :]
        if any(lane.is_warm(self._tree) for lane in staying):
            closing += [lane for lane in self._lanes.values() if lane.leaves]
        there = len(staying) + self._opening
        places = range(there, max(there, self._wanted))
        self._opening += len(places)
        # Where none stays, the first takes what there is, be it of those that leave.
        opening = [OpenLane(replica=place < self._serving and (place > there or bool(staying))) for place in places]
        return [*self._close(closing), *opening]

    def _close(self, lanes: Sequence[Lane]) -> list[Action]:
        for lane in lanes:
            del self._lanes[lane.id]
        return [CloseLane(lane.id) for lane in lanes]

    def _owing(self) -> list[Lane]:
        return [lane for lane in self._lanes.values() if not lane.overdue and lane.owes(self._tree)]
