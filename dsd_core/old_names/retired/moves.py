"""Released names from when a node restarted in order to change its layers."""

from importlib import import_module
from typing import Any, TypeAlias

StartSettings: TypeAlias = tuple[Any, Any]
"""The configuration and seeds with which a node started."""


async def wait_for_rebalance(choice: Any, plan: Any, layers: range) -> range:
    """Wait until the node should switch from `layers` to another span, and return it."""
    current = import_module("dsd_node.placement.current_model").CurrentModel(plan, layers, config=None)
    mover = import_module("dsd_node.placement.moves").Mover(choice, current, plan.runtime.download, claim=None)
    try:
        wanted: range = (await mover.next_move(import_module("dsd_node.stage.pass_costs").PassCosts())).layers
    finally:
        await mover.close()
    return wanted
