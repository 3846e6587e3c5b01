"""Decides the next attempt to open a lane: on which pipeline, whether in its queue, and when. It does no I/O.

A sweep tries each pipeline once, best first. If all are full, the request queues. Otherwise the next sweep follows a pause.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from dsd_client.peers.absences import Absences
from dsd_client.peers.contact import PeerName
from dsd_client.peers.stage import Stage, have_queues, names_of
from dsd_core.decoding.ids import LaneId
from dsd_core.errors import DsdError, NoPeers, OutOfCapacity, PeerLost, Refused, TimedOut

Names = tuple[PeerName, ...]

BROKEN_SECONDS, BROKEN_PAUSE_SECONDS = 5.0, 0.25
"""The retry period and retry interval, in seconds, for opening a first lane on live stages whose connections broke."""
RETRY_SECONDS, MAX_RETRY_SECONDS = 0.1, 2.0
"""The first and the longest pause between sweeps for a further lane, in seconds. It doubles after each sweep."""


@dataclass(slots=True)
class LaneFailures:
    """What the failed lanes of a conversation mean for its next ones."""

    failed: dict[Names, tuple[Sequence[Stage], bool]] = field(default_factory=dict)
    """The pipelines that have failed this request, and whether they did so by silence."""
    lost_lanes: dict[Names, set[LaneId]] = field(default_factory=dict)
    """Their lanes that had opened."""
    hung: set[Names] = field(default_factory=set)
    """Those that have answered probes without computing. A probe that they miss or answer later says nothing."""
    refused: dict[Names, DsdError] = field(default_factory=dict)
    """The errors of pipelines that have just refused a session. The next sweep skips them."""
    suspended_on: tuple[Stage, ...] = ()
    """The pipeline that has suspended the session for lack of KV cache, and keeps its place."""

    def blame(self, stages: Sequence[Stage], *, was_silent: bool, lane: LaneId | None = None) -> None:
        """Note that a pipeline has failed, with its `lane` if that had opened."""
        names = names_of(stages)
        if names in self.failed:  # It was the last resort, so the others have failed earlier.
            self.forgive_all_but(names)
        self.failed[names] = stages, was_silent
        if lane is not None and was_silent:
            self.lost_lanes.setdefault(names, set()).add(lane)

    def forgive_all_but(self, names: Names) -> None:
        self.failed = {other: failure for other, failure in self.failed.items() if other == names}

    def is_unresponsive(self, names: Names) -> bool:
        return names in self.failed and self.failed[names][1]

    def keeps_failing(self, names: Names) -> bool:
        return names in self.hung or len(self.lost_lanes.get(names, ())) > 1

    def suspects(self, absences: Absences) -> frozenset[PeerName]:
        """Return the stages to use only as a last resort.

        If a stage of a failed pipeline has missed a probe, only that one is blamed, and only until it is back, unless it flaps.
        """
        suspects, absent = set[PeerName](), absences.all() if self.failed else {}
        for names, (stages, was_silent) in self.failed.items():
            # An outage of the peer list may explain a pipeline's silence, but not a wrong answer.
            missed_at = absences.missed_at if was_silent else absences.probe_missed_at
            silent = [stage.name for stage in stages if missed_at(stage.name) > stage.described_at and names not in self.hung]
            suspects.update([name for name in silent if name in absent or self.keeps_failing(names)] if silent else names)
        return frozenset(suspects)


class Attempt(NamedTuple):
    stages: tuple[Stage, ...]
    queues: bool


class LaneSearch:
    """The attempts to open one lane. The first is on `first`, if that is given."""

    def __init__(self, failures: LaneFailures, now: float, first: tuple[Stage, ...] = ()) -> None:
        self._failures = failures
        self._began, self._broke_at = now, math.inf
        self._first = first
        self.tried: dict[Names, DsdError] = {}
        """The error of each pipeline that has failed in this sweep."""
        self._ended_on: tuple[Stage, ...] = ()
        """The best pipeline, once this sweep has tried all."""
        self._fallback: tuple[Stage, ...] = ()
        """The pipeline to queue on unless routing names a better one."""
        self.backoff = 0.0

    @property
    def preferred(self) -> tuple[Stage, ...]:
        """The pipeline to try next without routing, if any. A draining stage still resumes the answers that it suspended."""
        return self._first or self._failures.suspended_on

    @property
    def has_tried_all(self) -> bool:
        """Whether the sweep has ended although a whole pipeline answers probes."""
        return bool(self._ended_on)

    def next_attempt(
        self, best: tuple[Stage, ...], taken: Mapping[Names, DsdError], *, may_queue: bool, looks_full: bool
    ) -> Attempt | None:
        """Return the attempt for the `preferred` or else the routed pipeline `best`, or None to route again.

        If it has been tried, or is `taken` by another lane, the sweep is over and its error is raised.
        """
        is_resumed, fallback = best is self._failures.suspended_on, self._fallback
        self.tried |= self._failures.refused
        self._failures.refused, self._first, self._fallback = {}, (), ()
        if is_resumed:
            self._failures.suspended_on = ()
        error = self.tried.get(names_of(best)) or taken.get(names_of(best))
        if fallback and may_queue:
            return Attempt(best if have_queues(best) and not error else fallback, queues=True)
        if error is None:
            return Attempt(best, queues=may_queue and (is_resumed or looks_full))
        if not (may_queue and is_full(error) and have_queues(best)):
            self._ended_on = best
            raise error
        if len(self._forgive_full_pipelines()) == 1:  # There is no choice, and further probes would take time from a busy node.
            return Attempt(best, queues=True)
        self._fallback = best
        return None

    def _forgive_full_pipelines(self) -> Collection[Names]:
        full = [names for names, error in self.tried.items() if is_full(error)]
        for names in full:
            del self.tried[names]
            self._failures.failed.pop(names, None)
        return full

    def pause_of_first_lane(
        self, error: DsdError, now: float, patience: float, excused_until: float, *, routing_waits: bool = False
    ) -> float | None:
        """End a sweep. Return the seconds until the next, or None to give up. `patience` counts from `excused_until`.

        If `routing_waits` for stages that are loading, a sweep that found no pipeline has already spent its patience.
        """
        until, best = max(self._began, excused_until) + patience, self.end_sweep()
        match error:
            case OutOfCapacity(retry_after=seconds) if seconds is not None and now + seconds <= until:
                self._first = best  # Its hint is an appointment.
                return seconds
            case Refused(is_loading=True) if now <= until and (best or not routing_waits):  # It began to load once chosen.
                return BROKEN_PAUSE_SECONDS
            case PeerLost():
                self._broke_at = min(self._broke_at, now)  # The sweep may have waited long for stages that were moving.
                if now <= min(until, max(self._broke_at, excused_until) + BROKEN_SECONDS):
                    return BROKEN_PAUSE_SECONDS
        return None

    def pause_of_further_lane(self) -> float:
        """End a sweep, and return the seconds until the next. Only the conversation's own deadline ends such a search."""
        self.end_sweep()
        self.backoff = min(2 * self.backoff or RETRY_SECONDS, MAX_RETRY_SECONDS)
        return self.backoff

    def end_sweep(self) -> tuple[Stage, ...]:
        """Begin anew, and return the best pipeline if all were tried. The others get another chance before it."""
        best = self._ended_on
        if best:
            self._failures.forgive_all_but(names_of(best))
        self.tried, self._failures.refused, self._ended_on, self._fallback = {}, {}, (), ()
        return best


def is_silence(error: DsdError) -> bool:
    """Return whether `error` may only mean that a stage is away for a while."""
    return isinstance(error, PeerLost | NoPeers | TimedOut) or (isinstance(error, Refused) and error.is_loading)


def is_full(error: DsdError) -> bool:
    """Return whether `error` is a lack of KV cache that will pass."""
    return isinstance(error, OutOfCapacity) and error.retry_after is not None
