"""Chooses between a warm pipeline, which has a conversation cached, and a cold one, which would have to prefill it."""

import asyncio
import math
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple

from dsd_client.peers.pipeline_choice import RouteConstraints
from dsd_client.peers.stage import Stage, is_pipeline, names_of
from dsd_client.peers.swarm import Swarm
from dsd_client.peers.transfer import prefill_seconds
from dsd_client.session.absence_wait import RESELECT_SECONDS, AbsenceWait, StageAwaited, describe_absences
from dsd_client.session.lane_search import LaneFailures, Names
from dsd_core.model.shape import ModelShape
from dsd_core.model.swapping import LONG_PREFIX_TOKENS

SKEWED_SECONDS = 60.0
"""For this long after an absence, the round trips that peers advertise may include it, and make a warm pipeline look slow."""
RESTORE_TIME_SHARE = 0.25
"""The time to restore a cached prefix, at worst from the disk, as a share of its prefill time."""


class PassedOver(NamedTuple):
    """A warm pipeline that a choice did not wait for."""

    names: Names
    cached_tokens: int
    answered_until: float
    """If no probe had missed a stage by this time, one must do so later. Otherwise it hangs, and its answers show no return."""


class WarmRouting:
    """One conversation's choices."""

    def __init__(self, swarm: Swarm, model: ModelShape, failures: LaneFailures, wait: AbsenceWait) -> None:
        self._swarm = swarm
        self._model = model
        self._failures = failures
        self._wait = wait
        self._known: Mapping[Names, int] = {}
        self.passed_over: PassedOver | None = None
        """The result of the latest choice."""
        self.returned: Names = ()
        """The pipeline for whose return a cold one was last given up."""

    def choose(
        self, fastest: tuple[Stage, ...], known: Mapping[Names, int], wishes: RouteConstraints, tokens: int,
        unusable: Collection[Names],
    ) -> tuple[Stage, ...]:  # fmt: skip
        """Return the pipeline that is expected to finish first, or raise StageAwaited if that one is worth waiting for.

        `known` has the cached tokens of pipelines, and `tokens` is the KV cache to reserve. The `unusable` pipelines have just
        failed to open a lane, or have the one that is being replaced.
        """
        usable = {names: length for names, length in known.items() if names not in unusable and wishes.failed.isdisjoint(names)}
        ready = self._swarm.cache_aware_pipeline(fastest, usable, wishes, tokens) if usable else fastest
        self._known, self.passed_over, absences = known, None, self._swarm.absences.all()
        now = asyncio.get_running_loop().time()
        for names in sorted(known, key=known.__getitem__, reverse=True):
            lost_tokens, stages = known[names] - known.get(names_of(ready), 0), self._swarm.absences.last_seen(names)
            absent = [absences[name] for name in names if name in absences]
            is_late = bool(absent) or self._failures.is_unresponsive(names)
            if lost_tokens <= 0 or not stages or not is_pipeline(stages) or not all(map(wishes.allow, stages)):
                continue
            if any(map(self._swarm.absences.is_excluded, names)) or not all(each.may_return for each in absent):
                continue
            is_back = now - max(map(self._swarm.absences.missed_at, names)) < SKEWED_SECONDS
            if is_back and not absent and names in usable and known[names] >= LONG_PREFIX_TOKENS:
                return stages
            if not is_late:
                continue
            self._wait.stall()
            seconds = self._wait.seconds_left(absent, prefill_seconds(ready, lost_tokens))
            may_return = lost_tokens >= LONG_PREFIX_TOKENS and not self._failures.keeps_failing(names)
            if may_return and absent and names not in unusable:
                seconds = max(seconds, min(each.blip_ends_at for each in absent) - now)
            if seconds <= 0:
                if may_return and not self.passed_over:
                    self.passed_over = PassedOver(names, known[names], -math.inf if absent else now)
            elif absent:
                raise StageAwaited(describe_absences(absent), seconds)
            elif names in unusable:
                route = " -> ".join(str(stage.address) for stage in stages)
                raise StageAwaited(f"the stages {route} have this conversation cached, but do not compute", seconds)
            else:
                return stages
        return ready

    def max_cached_tokens(self, stages: Sequence[Stage]) -> int:
        """Return how much a lane may look up. Stages that it shares with a pipeline that may return must keep their rest."""
        if self.passed_over is None or names_of(stages) == self.passed_over.names:
            return sys.maxsize
        return self._known.get(names_of(stages), 0) if set(names_of(stages)) & set(self.passed_over.names) else sys.maxsize

    async def until_back(self, prefilled_tokens: Callable[[], int]) -> None:
        """Probe the pipeline that the latest choice has passed over, and return only if it is back in time to be sooner."""
        warm, absences, now = self.passed_over, self._swarm.absences, asyncio.get_running_loop().time
        began = now()
        while warm and (stages := absences.last_seen(warm.names)):
            absent = [absence for name, absence in absences.all().items() if name in warm.names]
            row_seconds, done = prefill_seconds(stages, 1), prefilled_tokens()
            cold_seconds = (warm.cached_tokens - done) * max(row_seconds, (now() - began) / done if done else 0)
            is_sooner = cold_seconds > RESTORE_TIME_SHARE * warm.cached_tokens * row_seconds
            if not is_sooner or self._failures.keeps_failing(warm.names) or not all(each.may_return for each in absent):
                break
            if not absent and max(map(absences.missed_at, warm.names)) >= warm.answered_until:
                self.returned = warm.names
                return
            if not absent and all(stage.described_at > warm.answered_until for stage in stages):
                self._failures.hung.add(warm.names)
                break
            await self._swarm.wait_for_change(self._model, RESELECT_SECONDS)
        await asyncio.Event().wait()
