"""A node's record of its peers' conduct, which decides whom a split may rely on. Times are in gossip rounds."""

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from dsd_core.planning.absence import LoadDeadline, is_worth_waiting
from dsd_core.planning.partition.members import SpanHolder

FOLLOW_ROUNDS, DISTRUST_ROUNDS = 15.0, 1800.0
"""A peer that leaves the model unserved by not taking its part within the first is not counted on to move for the second."""
MAX_DESERTIONS = 2
"""A stage that has forced this many repairs within DISTRUST_ROUNDS, by changing its layers unasked, is avoided if possible."""
LOAD_ROUNDS = 120.0
"""A serving node does without a peer, if it can, once that has been loading for this much longer than it ever has itself.
Otherwise two machines that load slowly would give up on each other in turn."""
DOWNLOAD_SLOWDOWN = 2.0
"""A download that advances extends that time, by at most this many times what it would take the node that waits."""
FLAP_OUTAGES, FLAP_OUTAGE_ROUNDS, FLAP_WINDOW_ROUNDS = 3, 30.0, 900.0
"""A peer flaps if it has had this many outages, of this length in all, within the window. A busy machine is also suspected now
and then, but only for a round or two. The outages count as one absence, so the window exceeds the longest wait."""
MAX_FLAP_ROUNDS = 60.0
"""The most that one outage adds to that sum. A few sleeps or reboots in a row are no flapping."""


@dataclass(slots=True)
class _Outage:
    peer: str
    began: float
    ended: float | None = None


class PeerReliability:
    """The view of the node `peer`. Call `observe` in every round."""

    def __init__(self, peer: str) -> None:
        self._peer = peer
        self._served_at, self._longest_load = math.inf, 0.0
        self._loaded_by: dict[str, LoadDeadline] = {}
        self._loading_since: dict[str, float] = {}
        self._awaited_since: dict[str, float] = {}
        self._distrusted_until: dict[str, float] = {}
        self._desertions: list[tuple[str, float]] = []
        self._serving: set[str] = set()
        self._outages: list[_Outage] = []
        self.flapping: dict[str, float] = {}
        """The total length of the outages of each peer that keeps failing and returning, whether it is there now or not."""

    def observe(self, members: Sequence[SpanHolder], now: float) -> None:
        others = [each for each in members if each.peer != self._peer]
        self._observe_loads(next(each for each in members if each.peer == self._peer), others, now)
        self._distrusted_until = {peer: until for peer, until in self._distrusted_until.items() if now < until}
        self._desertions = [(peer, at) for peer, at in self._desertions if now - at < DISTRUST_ROUNDS]
        self._observe_outages(others, now)

    def choices(self, members: Sequence[SpanHolder], now: float) -> list[list[SpanHolder]]:
        """Return the members to plan with, from the most reliable ones to all of them."""
        desertions = Counter(peer for peer, _ in self._desertions)
        steady = [each for each in self.prompt(members, now) if desertions[each.peer] < MAX_DESERTIONS]
        return [steady, self.wary(members), list(members)]

    def prompt(self, members: Sequence[SpanHolder], now: float) -> list[SpanHolder]:
        """Return the `wary` members without those whose load is overdue."""
        return [each for each in self.wary(members) if not self._is_overdue(each.peer, now)]

    def wary(self, members: Sequence[SpanHolder]) -> list[SpanHolder]:
        """Return the members, of which those that have failed to follow a move keep their spans."""
        return [each.pinned(each.span) if each.peer in self._distrusted_until else each for each in members]

    def wait_for(self, peers: Iterable[str], now: float) -> None:
        """Note the peers that must move now for the model to be served."""
        self._awaited_since = {peer: self._awaited_since.get(peer, now) for peer in peers}
        for peer, since in self._awaited_since.items():
            if now - since >= FOLLOW_ROUNDS:
                self._distrusted_until[peer] = now + DISTRUST_ROUNDS

    def slow_loaders(self, now: float) -> set[str]:
        """Return the peers that have been loading for longer than a machine that is gone would be waited for."""
        return {peer for peer, since in self._loading_since.items() if not is_worth_waiting(now - since)}

    def give_up_on(self, loading: Iterable[str]) -> None:
        for peer in loading:
            self._loaded_by[peer].at = -math.inf

    def note_desertions(self, peers: Iterable[str], now: float) -> None:
        self._desertions += [(peer, now) for peer in peers if peer != self._peer]

    def _is_overdue(self, peer: str, now: float) -> bool:
        return peer in self._loaded_by and now > self._loaded_by[peer].at

    def _observe_loads(self, me: SpanHolder, others: Sequence[SpanHolder], now: float) -> None:
        self._served_at = now if me.is_serving else min(self._served_at, now)
        self._longest_load = max(self._longest_load, now - self._served_at)
        rounds = LOAD_ROUNDS + self._longest_load
        loading = [each for each in others if not each.is_serving and (me.is_serving or self._is_overdue(each.peer, now))]
        self._loaded_by = {each.peer: self._loaded_by.get(each.peer) or LoadDeadline(now + rounds) for each in loading}
        self._loading_since = {each.peer: self._loading_since.get(each.peer, now) for each in loading}
        for each in loading:
            download = DOWNLOAD_SLOWDOWN * me.download_seconds(len(each.span))
            self._loaded_by[each.peer].note(each.loaded_share, now, whole_seconds=download, stall_seconds=rounds)

    def _observe_outages(self, others: Sequence[SpanHolder], now: float) -> None:
        """An outage lasts from a serving peer's loss or restart until it serves again. A reload for a move is none."""
        serving = {each.peer for each in others if each.is_serving or (each.next_span and each.peer in self._serving)}
        self._outages += [_Outage(peer, now) for peer in sorted(self._serving - serving)]
        self._serving = serving
        self._outages = [outage for outage in self._outages if now - outage.began < FLAP_WINDOW_ROUNDS]
        counts, lengths = Counter[str](), defaultdict[str, float](float)
        for outage in self._outages:
            if outage.ended is None and outage.peer in serving:
                outage.ended = now
            counts[outage.peer] += 1
            lengths[outage.peer] += min((now if outage.ended is None else outage.ended) - outage.began, MAX_FLAP_ROUNDS)
        frequent = (peer for peer, count in counts.items() if count >= FLAP_OUTAGES)
        self.flapping = {peer: lengths[peer] for peer in frequent if lengths[peer] >= FLAP_OUTAGE_ROUNDS}
