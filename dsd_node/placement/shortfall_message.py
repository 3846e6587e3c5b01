"""The words in which a node says that its swarm cannot hold a model."""

from collections.abc import Sequence

from dsd_core.pipelines.memory.model_parts import ModelSize
from dsd_core.pipelines.partition.members import SpanHolder
from dsd_core.pipelines.switch.switching import layers_held
from dsd_core.sizes import format_bytes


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
