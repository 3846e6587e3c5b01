"""Released names from when a node restarted in order to change its layers."""

from importlib import import_module
from typing import Any, TypeAlias

StartSettings: TypeAlias = tuple[Any, Any]
"""The configuration and seeds with which a node started."""


async def wait_for_rebalance(choice: Any, plan: Any, layers: range) -> range:
    """Wait until the node should switch from `layers` to another span, and return it."""
    mover = import_module("dsd_node.placement.moves").Mover(choice, plan, plan.runtime.download, claim=None)
    try:
        wanted: range = await mover.next_layers(layers, import_module("dsd_node.stage.pass_costs").PassCosts())
    finally:
        await mover.close()
    return wanted
