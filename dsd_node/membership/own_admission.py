"""Ends a node whose invitation does not let it serve, or no longer does."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext

from dsd_core.errors import UsageError
from dsd_core.network.access.control import AccessControl, Right
from dsd_core.system.tasks import in_background
from dsd_node.node_status import NodeStatus


@asynccontextmanager
async def while_admitted(access: AccessControl, status: NodeStatus, round_seconds: float) -> AsyncIterator[None]:
    """Run the block, and interrupt it with UsageError once the founder's signed revocations exclude this node."""

    def require_admitted() -> None:
        if objection := access.own_objection(Right.SERVE):
            status.report_expelled()
            raise UsageError(objection)

    async def watch() -> None:
        while True:
            await asyncio.sleep(round_seconds)
            access.load()  # `dsd revoke` writes the file of the founder's node.
            require_admitted()

    require_admitted()
    async with in_background(watch()) if access.is_private else nullcontext():
        yield
