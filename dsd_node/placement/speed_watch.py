"""Keeps the speed in a node's record current, and says whether it rests on the passes of requests."""

import math

from dsd_core.pipelines.partition.own_speed import OwnSpeed
from dsd_node.placement.layer_choice import LayerChoice
from dsd_node.placement.serving_plan import ServingPlan
from dsd_node.stage.pass_costs import RECENT_PASSES, PassCosts

PROVISIONAL_ROUNDS = 40.0
"""How long nodes up to 0.5.0 are told to wait for this node's speed. They would wait for a spare's requests forever."""


class SpeedWatch:
    """The speed of one plan's layers on this machine."""

    def __init__(self, choice: LayerChoice, plan: ServingPlan) -> None:
        self._choice = choice
        offer = choice.placement
        self._own = OwnSpeed(len(plan.all_layers), plan.runtime.head_layers(), offer.profile, offer.layer_seconds)
        self._first_at, self._passes = math.inf, 0

    def note(self, layers: range, costs: PassCosts, now: float) -> None:
        """Advertise the speed of the passes over `layers`. Call it in every gossip round, which is the unit of `now`."""
        if (curve := costs.curve()) is None:
            return
        if costs.request_passes < RECENT_PASSES:
            self._own.estimate(layers, curve.seconds(1))
        elif costs.request_passes != self._passes:
            self._own.observe(layers, curve.seconds(1))
        self._first_at, self._passes = min(self._first_at, now), costs.request_passes
        self._choice.advertise(
            layer_seconds=self._own.speed.layer_seconds,
            head_seconds=self._own.speed.head_seconds,
            profile=self._own.profile,
            is_provisional=now - self._first_at < PROVISIONAL_ROUNDS,
            is_estimated=not self._own.is_measured(layers),
        )
