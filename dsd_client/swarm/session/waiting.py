"""Performs the pauses of a request's search for a pipeline, and tells its reader why it waits."""

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import TypeVar

from dsd_client.swarm.failover.budget import WaitBudget
from dsd_client.swarm.failover.events import LaneFound, NoRoute, Shortfall, Wait, Wanted
from dsd_client.swarm.failover.health import Witness
from dsd_client.swarm.failover.search import PipelineSearch
from dsd_client.swarm.failover.timers import POLL_SECONDS, PROBE_WAIT_SECONDS
from dsd_client.swarm.peers.pipeline_choice import ANY, RouteConstraints
from dsd_client.swarm.peers.swarm import Swarm
from dsd_core.errors import DsdError, Fault, PromptTooLong, Refused
from dsd_core.reporting.swarm_wait import wait_for
from dsd_engine.model.shape import ModelShape
from dsd_engine.model.swapping import LONG_PREFIX_TOKENS

log = logging.getLogger(__name__)

Result = TypeVar("Result")


def now() -> float:
    return asyncio.get_running_loop().time()


class RequestWait:
    """`timeout` and `limit` are those of `WaitBudget`. By default, only nodes that are starting are waited for."""

    def __init__(
        self, swarm: Swarm, model: ModelShape, timeout: float, limit: float = 0.0,
        on_wait: Callable[[str | None], None] | None = None, caller: str = "",
    ) -> None:  # fmt: skip
        self._swarm, self._model, self._on_wait, self.has_reader = swarm, model, on_wait, on_wait is not None
        self.budget, self.witness = WaitBudget(timeout, limit), Witness(caller)
        self.search, self.describe = self.new_search(), swarm.stages.describe
        self.reason: str | None = None
        """Whom the request waited for in its latest pause."""
        self._told: str | None = None
        self._logged = set[type[DsdError]]()

    def new_search(self) -> PipelineSearch:
        health, layers = self._swarm.stages.health, self._model.num_layers
        return PipelineSearch(health, self.budget, self.witness, layers, LONG_PREFIX_TOKENS, random.uniform(0.5, 1))

    async def outlast(self, attempt: Callable[[], Awaitable[Result]], wishes: RouteConstraints = ANY) -> Result:
        """Repeat a step before the first lane for as long as it fails for a stage that is worth waiting for."""
        while True:
            self.search.step(Wanted(), began := now())
            try:
                with self.attempting(wishes):
                    result = await attempt()
            except DsdError as error:
                if not isinstance(action := self.search.step(self.no_route(error, wishes, began), now()), Wait):
                    raise
                await self.pause(action)
            else:
                self.search.step(LaneFound(), now())
                return result

    def no_route(self, error: DsdError, wishes: RouteConstraints, began: float) -> NoRoute:
        """Describe the failure of probes that were sent at the time `began`, or raise it if no peer is at fault."""
        if error.fault < Fault.PEER or isinstance(error, PromptTooLong):
            raise error
        return NoRoute(error, self._shortfall(wishes), self._swarm.dialler.relay_failed_at >= began, self._swarm.is_new)

    def _shortfall(self, wishes: RouteConstraints) -> Shortfall:
        unsuited = self._swarm.stages.unsuited
        outage = self._swarm.stages.listed.outage(self._model)
        return Shortfall(unsuited(wishes), unsuited(RouteConstraints(tokens=wishes.tokens)), outage)

    async def pause(self, wait: Wait, *, reports: bool = True) -> None:
        self.reason, error = wait.reason, self.budget.last_failure
        if reports and wait.reason:
            self.report(wait.reason)
        if wait.limit_seconds and error and type(error) not in self._logged:
            whom = "it" if isinstance(error, Refused) else "one that may be coming"
            log.info("%s; waiting for %s, %.0f s at most", error.cause, whom, wait.limit_seconds)
            self._logged.add(type(error))
        if wait.watches:
            self._swarm.roster.revocations.require_admitted()  # To a revoked client, all machines seem absent.
        await (self._swarm.wait_for_change(self._model, wait.seconds) if wait.watches else asyncio.sleep(wait.seconds))

    @contextmanager
    def attempting(self, wishes: RouteConstraints, *, reports: bool = True) -> Iterator[None]:
        """Enclose an attempt, and name the awaited machine if it takes long. Probing a silent one takes ten seconds."""

        def report() -> None:
            seconds, reason = self.search.gap(self._shortfall(wishes), now())
            if seconds > 0 and reports:
                self.report(reason)

        timer = asyncio.get_running_loop().call_later(PROBE_WAIT_SECONDS + POLL_SECONDS, report)
        try:
            yield
        finally:
            timer.cancel()

    async def what_is_missing(self) -> str | None:
        """Return the machines or layers that the model lacks according to the peer list, or None if that shows no gap."""
        try:
            listing = await self._swarm.roster.listing_of(self._model)
        except DsdError:
            return None
        if outage := self._swarm.roster.discovery.silence or self._swarm.stages.listed.outage(self._model):
            return outage
        wait = wait_for(model, listing.records) if (model := listing.held(self._model)) else None
        return wait.message if wait else None

    def report(self, reason: str | None) -> None:
        """Tell the reader why the request waits, or with None that it has a pipeline."""
        self.reason = reason and self.reason
        if reason != self._told:
            self._told = reason
            if self._on_wait:
                self._on_wait(reason)
