"""The announcement of a context that an upgrade of the memory planner has shortened."""

import logging
from collections.abc import Iterable
from dataclasses import dataclass

from dsd_core.membership.record import PeerRecord, Role, State, is_same_model
from dsd_node.placement.serving_plan import ServingPlan

log = logging.getLogger(__name__)

SPLIT_RULE = 3
"""The version of the rule for splits and memory plans, as stored with a span. Raise it if a change shortens contexts."""
KEPT_SHARE = 0.9
"""A context with at least this share of the earlier one counts as kept. Free memory differs that much between starts."""
WATCHED_SECONDS = 7 * 24 * 3600
"""How long a shorter context is blamed on the upgrade. Layers move only once the last machine has been upgraded."""


@dataclass(frozen=True, slots=True)
class UpgradeWatch:
    context: int = 0
    """The pipeline's context before the upgrade, as far as this machine knows its limits; 0 once the watch has ended."""
    until: int = 0
    """The end of the watch, in seconds since the epoch."""

    @classmethod
    def begin(cls, own_before: int, others: Iterable[int], now: int) -> "UpgradeWatch":
        """Start at the first load after the upgrade. A stage among `others` that has lost context has announced that itself."""
        return cls(min([own_before, *others]), now + WATCHED_SECONDS)

    def after_load(self, own: int, others: Iterable[int], now: int) -> "UpgradeWatch":
        """Warn if this machine now shortens the pipeline's context. Return the watch for the next load."""
        if now > self.until:
            return UpgradeWatch()
        if own >= KEPT_SHARE * self.context:
            return self
        log.warning(
            "the context is now %s tokens, and was up to %s before the upgrade; "
            "to restore it, pass --context-length %d on each machine",
            f"{min([own, *others]):,}", f"{self.context:,}", self.context,
        )  # fmt: skip
        return UpgradeWatch()


def contexts_of_other_stages(plan: ServingPlan, layers: range, records: Iterable[PeerRecord]) -> list[int]:
    """Return the tokens that one request may use on each node that serves other layers of the model."""
    serving = (record for record in records if record.role is Role.TARGET and record.state is State.SERVING)
    stages = (each for each in serving if is_same_model(each.holding, plan.source.shape) and not each.placement.is_spare)
    others = (record for record in stages if set(layers).isdisjoint(record.holding.span))
    return [record.capacity.context_tokens for record in others if record.capacity.total_positions]


def announce_price_of_head(plan: ServingPlan, layers: range) -> None:
    """Say so if an automatic head shortens the context of fixed layers, for which no release has stored an earlier one."""
    stage = plan.stage_planner.plan(layers) if plan.with_head else None
    if stage is None or not stage.has_head:
        return
    headless = plan.expecting_head(None).stage_planner.plan(layers)
    if headless and stage.context < KEPT_SHARE * headless.context:
        log.info(
            "the draft head shortens the context of these layers from %s to %s tokens; to restore it, pass --draft-head off",
            f"{headless.context:,}", f"{stage.context:,}",
        )  # fmt: skip
