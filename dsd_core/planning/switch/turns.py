"""Decides when the founder switches to a model that requests wait for. Times are in gossip rounds.

A switch stops the swarm and empties its prefix caches, so the served model first gets a turn. The turn ends early once the
model has been idle for as long as a switch takes: waiting longer would cost more than switching back.

A turn ignores how many people wait. A later move of layers may start a download, although the switch itself needs none.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass

DEMAND_ROUNDS = 3.0
"""How long a gateway's report counts. A request whose client has gone thus causes no later switch."""
MIN_IDLE_ROUNDS, MAX_IDLE_ROUNDS = 5.0, 30.0
"""The bounds of the pause that ends a turn. An agent's tool calls leave shorter ones."""
IDLE_ROUNDS_PER_NODE = 2.0
"""The idle time for each node of a larger swarm, whose nodes publish their work less often."""
TURN_SWITCHES = 4.0
"""A turn's length as a multiple of the last switch, so that two busy apps lose a fifth of the time to switches."""
MIN_TURN_ROUNDS, MAX_TURN_ROUNDS = 30.0, 120.0
"""The bounds of a turn. Behind two longer ones, a request would wait beyond its client's timeout."""
FAILURE_ROUNDS = 60.0
"""How long a failed switch is reported instead of repeated. Clients retry at once, and each try may stop the served model."""


@dataclass(slots=True)
class _Demand:
    since: float
    reported_at: float


class Turns:
    """A queue of the models in demand. A model is any string that identifies it."""

    def __init__(self) -> None:
        self._demands: dict[str, _Demand] = {}
        self._failures: dict[str, tuple[str, float]] = {}
        self._turn_began_at = -math.inf
        self._switch_rounds = 0.0
        self._work: Mapping[str, int] = {}
        self._worked_at = -math.inf

    def on_work(self, tokens: Mapping[str, int], now: float) -> None:
        """Note how many tokens each node of the served model has computed. Clients other than gateways show only in these."""
        if any(count > self._work.get(node, count) for node, count in tokens.items()):
            self._worked_at = now
        self._work = tokens

    def on_demand(self, model: str, now: float) -> str:
        """Note that a request uses `model` or waits for it. Return why its last switch has just failed, or ""."""
        reason, failed_at = self._failures.get(model, ("", -math.inf))
        if now < failed_at + FAILURE_ROUNDS:
            return reason
        demand = self._demands.get(model)
        self._demands[model] = _Demand(demand.since if demand and now < demand.reported_at + DEMAND_ROUNDS else now, now)
        return ""

    def on_switched(self, model: str, rounds: float, now: float) -> None:
        """Begin the turn of `model`, for which the swarm has stopped for `rounds`."""
        self._turn_began_at, self._switch_rounds = now, rounds
        self._failures.pop(model, None)

    def on_failed(self, model: str, reason: str, now: float) -> None:
        self._failures[model] = reason, now
        self._demands.pop(model, None)

    def next_model(self, served: str, now: float) -> str | None:
        """Return the model to switch to now, which is the one that has waited longest, or None."""
        own = self._demands.get(served)
        used_at = max(self._turn_began_at, self._worked_at, own.reported_at if own else -math.inf)
        if own:
            own.since = math.nextafter(now, math.inf)  # Once its turn is over, it queues behind those that wait already.
        idle_rounds = max(MIN_IDLE_ROUNDS, IDLE_ROUNDS_PER_NODE * len(self._work), self._switch_rounds)
        is_idle = now >= used_at + min(idle_rounds, MAX_IDLE_ROUNDS)
        turn_rounds = min(max(MIN_TURN_ROUNDS, TURN_SWITCHES * self._switch_rounds), MAX_TURN_ROUNDS)
        if not is_idle and now < self._turn_began_at + turn_rounds:
            return None
        waiting = [model for model, each in self._demands.items() if model != served and now < each.reported_at + DEMAND_ROUNDS]
        return min(waiting, key=lambda model: self._demands[model].since, default=None)
