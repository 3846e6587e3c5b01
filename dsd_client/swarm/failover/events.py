"""The events that `PipelineSearch` takes, and the actions that it returns."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from dsd_client.swarm.failover.health import Answered, LaneFailed, Name, RequestEnded, Route
from dsd_core.errors import DsdError, NoPeers


class StageAwaited(NoPeers):
    """The request has a pipeline, but should wait up to `seconds` for a better one."""

    def __init__(self, reason: str, seconds: float) -> None:
        super().__init__(reason)
        self.seconds = seconds


class PipelineOption(NamedTuple):
    """A pipeline, with the request's tokens that it has cached and its prefill time per token."""

    route: Route
    looks_full: bool = False
    cached_tokens: int = 0
    row_seconds: float = 0.0


class Shortfall(NamedTuple):
    """The known stages that cannot serve the request, and those that are too small for it."""

    unsuited: Collection[Name] = ()
    too_small: Collection[Name] = ()
    outage: str | None = None
    """The peer list's account of the missing machines."""


# -- events, besides LaneFailed, Answered and RequestEnded -------------------------------------------------------------


class Wanted(NamedTuple):
    """An attempt begins. `taken` is what the conversation's other lanes use, each with the error that says so."""

    is_first: bool = True
    """No lane has opened yet, so a failure that will not pass ends the search."""
    is_stalled: bool = True
    may_queue: bool = True
    taken: Mapping[Route, DsdError] = {}
    is_extra: bool = False
    """The lane replaces none, as a standby does."""


class Routed(NamedTuple):
    """`best` would finish first of the pipelines that answer. The `warm` ones have more cached, the longest prefix first."""

    best: PipelineOption
    warm: Sequence[PipelineOption] = ()


class NoRoute(NamedTuple):
    error: DsdError
    shortfall: Shortfall = Shortfall()
    lacks_relay: bool = False
    is_new_client: bool = False
    once_awake: Route = ()
    """The best pipeline if the stages that are waking did serve."""


class InQueue(NamedTuple):
    """The request's queue has stood still for so long, or the request has left it."""

    still_seconds: float = 0.0
    has_left: bool = False


class Suspended(NamedTuple):
    """A pipeline with a queue has suspended the answer for lack of KV cache. It keeps its place, even while it drains."""

    failed: LaneFailed


@dataclass(frozen=True)
class LaneFound:
    """The attempt has succeeded."""


class Race(NamedTuple):
    """A warm pipeline that was not waited for. It is back once it answers, and has missed a probe after `missed_after`."""

    warm: PipelineOption
    missed_after: float


class RaceProgress(NamedTuple):
    """The cold lane of a race has `tokens` tokens after `seconds`."""

    race: Race
    tokens: int
    seconds: float


# -- actions -----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Probe:
    """Probe the stages, and choose a pipeline that has as little as possible of what `PipelineSearch.avoided` returns."""


class Open(NamedTuple):
    route: Route
    queues: bool = False
    race: Race | None = None


class Wait(NamedTuple):
    """Pause for `seconds`, or with `watches` until probes show a change. `reason` is for the user."""

    seconds: float
    watches: bool = False
    reason: str | None = None
    limit_seconds: float = 0.0
    """How much longer a first lane waits for nodes that are starting."""


@dataclass(frozen=True)
class LeaveAttempt:
    """Give up the place in the queue, or the cold lane of a race, since another pipeline is better now."""


class Fail(NamedTuple):
    error: DsdError


Event = Wanted | Routed | NoRoute | InQueue | Suspended | LaneFound | RaceProgress | LaneFailed | Answered | RequestEnded
Action = Probe | Open | Wait | LeaveAttempt | Fail
