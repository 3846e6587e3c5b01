"""The words in which a node says that its swarm cannot hold a model."""

import logging
from collections.abc import Sequence

from dsd_core.membership.record import PeerRecord
from dsd_core.planning.memory.model_parts import ModelSize
from dsd_core.planning.partition.members import SpanHolder
from dsd_core.planning.partition.shortfall import missing_memory
from dsd_core.planning.switch.switching import layers_held
from dsd_core.sizes import GIB, format_bytes
from dsd_node.placement.serving_plan import ServingPlan

log = logging.getLogger(__name__)

LARGE_DOWNLOAD_BYTES = GIB
"""A smaller download is over before its user could reconsider."""


def describe_shortfall(members: Sequence[SpanHolder], size: ModelSize) -> str:
    """Say how many layers `members` hold, and what the others would need on one more machine.

    The sum of the machines' memory would mislead: each needs its own buffers, and a layer cannot be divided.
    """
    num_layers = len(size.layers)
    held = layers_held(members, num_layers)
    if held == num_layers:
        return "it cannot be cut at any layer that the machines' memory allows"
    machines = "its 1 machine holds" if len(members) == 1 else f"its {len(members)} machines hold"
    rest = "the last one needs" if held + 1 == num_layers else f"the other {num_layers - held} need"
    needed = format_bytes(size.span_bytes(range(held, num_layers)))
    if not held:
        return f"no machine has room for the first layer, and all {num_layers} need {needed}"
    return f"{machines} {held} of the {num_layers} layers, and {rest} {needed} more"


def warn_of_shortfall_before_download(plan: ServingPlan, layers: range, records: Sequence[PeerRecord]) -> None:
    """Warn if the swarm cannot hold the model whose layers this node is about to download. Runs in a thread.

    A starting node does not refuse that model, since the first machine of a swarm cannot know which others will join.
    """
    if plan.size.span_bytes(layers) < LARGE_DOWNLOAD_BYTES or plan.runtime.is_stored(layers) or plan.awaits_upgrade(records):
        return
    if missing := missing_memory(records, plan.source.shape):
        log.warning(
            "%s needs a further machine with %s, and this one downloads its part meanwhile; "
            "if none will join, stop it and choose a smaller model",
            plan.source.name, format_bytes(missing),
        )  # fmt: skip
