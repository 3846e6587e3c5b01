"""Groups of sessions that share their passes, like the micro-batches of vLLM's pipeline parallelism.

    stage 1    | a b | c d | a b | c d |          Left alone, sessions drift apart until each has a pass of its own,
    stage 2          | a b | c d | a b |          or merge until only one stage works at a time.

A client that verifies in rounds says with each frame how many groups its pipeline keeps busy. The first stage divides such
sessions evenly, whichever clients they belong to, and later stages keep together what arrives together. A frame waits at most
one pass for the others. Any other frame never waits for a group.

Each frame also says how many rows its session would like to send. All are told the median, so that passes keep their size.

llama.cpp 1.0 lets each session attend to its own KV cells alone only if all frames of a pass are chains of one length.
Otherwise every row pays for the cells of the whole group. So deep sessions are asked for chains of that size instead of trees.

A shared prefix does not count towards that depth, since each chain would read it again. A graph's size follows its longest
conversation, so groups that take turns rarely reuse a graph, and a hybrid's never do. A single group would, but on two
emulated `fast-moe` stages it takes a third longer, since only one of them works at a time.
"""

import math
from collections import deque
from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from statistics import fmean, median_high
from weakref import ReferenceType, WeakSet, ref

from dsd_core.speculation.frames import MAX_GROUPS, Frame, Sharing
from dsd_core.speculation.stage_tree import StageTree
from dsd_node.stage.chunked_prefill import DECODING_SECONDS

ABSENT_PASSES = 8
"""A session that is away still counts as decoding for so many passes, if they outlast DECODING_SECONDS."""
FOLLOW_SHARE = 0.25
"""A later stage's wait for the rest of a group, as a share of a pass. Its frames left together, or took another pipeline."""
UNSHARED_BATCHES = 3
"""The batches in a row whose sessions each take a pass, after which the backend counts as unable to share one."""
MIN_SKIPPED_CELLS = 24_576
"""The other sessions' KV cells in a group from which chains pay. Simulated on `dense` GPUs, chains lose 4 % to trees at 4,000
cells, tie at 16,000, and gain 10 to 20 % at 96,000."""


@dataclass(slots=True)
class _Member:
    groups: int = 0
    """The groups that its latest frame asked for; 0 if none, or if it has since kept a group waiting in vain."""
    wanted_rows: int = 0
    upstream_sessions: int = 0
    skippable_cells: int = 0
    arrived_at: float = 0.0
    left_at: float = math.inf
    """When its latest pass ended; infinite while its frame is here."""
    absence: float = 0.0
    """The seconds that it last took to return."""


class Groups:
    """Decides which of a stage's waiting sessions take the next decode pass, and when. Times are arguments, in seconds."""

    def __init__(self, *, is_first: bool) -> None:
        self._is_first = is_first
        self._members: dict[Hashable, _Member] = {}
        self._passes: deque[Sequence[_Member]] = deque(maxlen=MAX_GROUPS)
        """The grouped sessions of the latest passes, newest first."""
        self._unshared_batches = 0
        self._idle_since = -math.inf

    def sharing(self, session: Hashable, sessions: int, other_rows: int) -> Sharing:
        """Return the report for a session whose pass had so many decoding `sessions`, and rows that are not its own."""
        decoding = len(self._members) + (session not in self._members) if self._unshared_batches < UNSHARED_BATCHES else 0
        wanted = [member.wanted_rows for member in self._members.values() if member.wanted_rows]
        return Sharing(sessions, other_rows, decoding, median_high(wanted or [0]), self._wants_chains())

    def on_frame(self, session: Hashable, now: float, frame: Frame, upstream_sessions: int) -> None:
        """Record a decode frame whose pass at the previous stage had `upstream_sessions`."""
        member = self._members.setdefault(session, _Member())
        member.groups, member.wanted_rows, member.upstream_sessions = frame.groups, frame.wanted_rows, upstream_sessions
        member.arrived_at, member.absence, member.left_at = now, max(0.0, now - member.left_at), math.inf

    def on_result(self, session: Hashable, now: float, skippable_cells: int = 0) -> None:
        """Record the end of a frame's pass. `skippable_cells` is as in the model interface."""
        self._idle_since = now
        if member := self._members.get(session):
            member.left_at, member.skippable_cells = now, skippable_cells

    def on_batch(self, sessions: int, passes: int) -> None:
        """Record how many forward passes the backend needed for a batch."""
        if sessions > 1:
            self._unshared_batches = self._unshared_batches + 1 if passes >= sessions else 0

    def discard(self, session: Hashable) -> None:
        """Stop waiting for a session that has closed, or has begun a prompt."""
        self._members.pop(session, None)

    def ready_at(self, waiting: Sequence[Hashable], pass_seconds: float) -> float:
        """Return the time at which the `waiting` sessions go on without the rest of their group; -inf if it is complete."""
        return self._deadline(waiting, pass_seconds) if self._missing(waiting, pass_seconds) else -math.inf

    def take(self, waiting: Sequence[Hashable], now: float, pass_seconds: float) -> list[Hashable]:
        """Return those of the `waiting` sessions, oldest first, that take the pass which begins now."""
        if (missing := self._missing(waiting, pass_seconds)) and now >= self._deadline(waiting, pass_seconds):
            for member in missing if self._is_first else ():
                member.groups = 0
        since = now - max(DECODING_SECONDS, ABSENT_PASSES * pass_seconds)
        self._members = {session: member for session, member in self._members.items() if member.left_at > since}
        sessions = dict.fromkeys(waiting)  # One may have two frames here. The second must not keep the first from its pass.
        grouped = [session for session in sessions if session in self._members and self._members[session].groups]
        if not grouped or not self._is_first:
            return list(waiting)
        _, size = self._division()
        self._passes.appendleft([self._members[session] for session in grouped[:size]])
        return [session for session in waiting if session not in grouped[size:]]

    def _division(self) -> tuple[int, int]:
        """Return the number of groups, and the sessions of the largest. The median keeps one client from deciding for all."""
        asked = [member.groups for member in self._members.values() if member.groups]
        groups = median_high(asked)
        return groups, math.ceil(len(asked) / groups)

    def _wants_chains(self) -> bool:
        cells = [member.skippable_cells for member in self._members.values() if member.groups]
        return any(cells) and sum(cells) / self._division()[0] - fmean(cells) >= MIN_SKIPPED_CELLS

    def _deadline(self, waiting: Sequence[Hashable], pass_seconds: float) -> float:
        since = max(self._members[waiting[0]].arrived_at, self._idle_since)
        return since + pass_seconds * (1 if self._is_first else FOLLOW_SHARE)

    def _missing(self, waiting: Sequence[Hashable], pass_seconds: float) -> list[_Member]:
        """Return the sessions that are worth waiting for."""
        if not waiting or not all(session in self._members and self._members[session].groups for session in waiting):
            return []
        away = [member for member in self._members.values() if member.groups and member.left_at < math.inf]
        if not self._is_first:
            return away if len(waiting) < self._members[waiting[0]].upstream_sessions else []
        groups, size = self._division()
        if len(waiting) >= size:
            return []
        ahead = {id(member) for members in list(self._passes)[: groups - 1] for member in members}
        deadline = self._deadline(waiting, pass_seconds)
        return [member for member in away if id(member) not in ahead and member.left_at + member.absence < deadline]


class BatchWindow:
    """A short wait for sessions outside any group, whose next frame is likely to come in time to join the batch."""

    def __init__(self) -> None:
        self._responded_at: dict[ReferenceType[StageTree], float] = {}
        """The time of the last result, for each session whose batch window is still open, oldest first."""
        self._returns_quickly: WeakSet[StageTree] = WeakSet()

    def __bool__(self) -> bool:
        """Return whether any session's window may still be open."""
        return bool(self._responded_at)

    def on_result(self, session: StageTree, now: float) -> None:
        self._responded_at.pop(ref(session), None)
        self._responded_at[ref(session)] = now

    def on_frame(self, session: StageTree) -> None:
        """Record whether the session returned within the batch window."""
        if self._responded_at.pop(ref(session), None) is None:
            self._returns_quickly.discard(session)
        else:
            self._returns_quickly.add(session)

    def closes_at(self, now: float, longest: float) -> float:
        """Return the time at which the batch window closes, or `now` if no session is worth waiting for.

        A session that last returned in time is awaited for up to `longest` seconds after its result.
        """
        waiting = self._responded_at
        while waiting and waiting[oldest := next(iter(waiting))] + longest <= now:
            del waiting[oldest]
        for session, left in reversed(waiting.items()):
            if session() in self._returns_quickly:
                return left + longest
        return now
