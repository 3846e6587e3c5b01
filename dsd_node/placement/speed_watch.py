"""Keeps the speed in a node's record current, and says whether it rests on the passes of requests."""

from dsd_core.planning.partition.own_speed import OwnSpeed
from dsd_node.placement.layer_choice import LayerChoice
from dsd_node.placement.serving_plan import ServingPlan
from dsd_node.stage.pass_costs import RECENT_PASSES, PassCosts


class SpeedWatch:
    """The speed of one plan's layers on this machine."""

    def __init__(self, choice: LayerChoice, plan: ServingPlan) -> None:
        self._choice = choice
        offer = choice.placement
        self._own = OwnSpeed(len(plan.all_layers), plan.runtime.head_layers(), offer.profile, offer.layer_seconds)
        self._passes = 0

    def note(self, layers: range, costs: PassCosts) -> None:
        """Advertise the speed of the passes over `layers`. Call it in every gossip round."""
        if (curve := costs.curve()) is None:
            return
        if costs.request_passes < RECENT_PASSES:
            # Probes run without the expert cache, and are then slower than the static placement that the speed test stands for.
            if not (costs.has_expert_cache and self._own.speed.layer_seconds):
                self._own.estimate(layers, curve.seconds(1))
        elif costs.request_passes != self._passes:
            self._own.observe(layers, curve.seconds(1))
        self._passes = costs.request_passes
        self._choice.advertise(
            layer_seconds=self._own.speed.layer_seconds,
            head_seconds=self._own.speed.head_seconds,
            profile=self._own.profile,
            is_estimated=not self._own.is_measured(layers),
        )
