"""How a node has the launcher start and end the second node of `dsd up --also`, whose memory it has planned for."""

import asyncio
from contextlib import suppress
from pathlib import Path

from dsd_core.cli.stop_signals import DRAIN_SECONDS
from dsd_core.local_state.home_files import HomeFiles
from dsd_node.forecast.price import price_of_second_model
from dsd_node.node_config import NodeConfig
from dsd_node.node_status import NodeStatus
from dsd_node.placement.serving_plan import ServingPlan

END_SECONDS = DRAIN_SECONDS + 15.0
"""The launcher has killed a second node by then."""
POLL_SECONDS = 0.1


def directory_beside(first: Path) -> Path:
    """Return the second node's data directory, given that of the first."""
    return first / "second"


async def offer_memory(plan: ServingPlan, layers: range, status: NodeStatus) -> None:
    """Tell the launcher what a plan has left for the second node and what that costs `layers`, or why it has left nothing."""
    if second := plan.second:
        price = await asyncio.to_thread(price_of_second_model, plan, layers)
        status.report_second_model(
            model=second.name, layers=second.shape.num_layers, device=second.device, memory_bytes=second.memory, price=price
        )
    elif plan.second_problem:
        status.report_second_model(problem=f"cannot keep {plan.sizing.second_model} loaded: {plan.second_problem}")


async def end_second_node(config: NodeConfig, status: NodeStatus) -> None:
    """Have the launcher end the second node, if there is one, and wait until its memory is free."""
    if config.sizing.second_model is None or config.data_dir is None:
        return
    status.report_second_model()
    files = HomeFiles(directory_beside(config.data_dir))  # A node holds the same lock as `dsd up`.
    with suppress(TimeoutError):
        async with asyncio.timeout(END_SECONDS):
            while files.is_running():  # noqa: ASYNC110 - a lock has no event
                await asyncio.sleep(POLL_SECONDS)
