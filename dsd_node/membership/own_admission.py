"""Ends a node that is revoked, or whose invitation does not let it serve, and reports a restored founder's wait."""

import asyncio
import itertools
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from dsd_core.errors import UsageError
from dsd_core.network.access.control import AWAITS_MEMBERS, AccessControl, Right
from dsd_core.system.tasks import in_background
from dsd_core.waiting import Reason
from dsd_node.node_status import NodeStatus

QUIET_ROUNDS = 10
"""The gossip rounds for which that wait is no problem: a running member answers sooner."""


@asynccontextmanager
async def while_admitted(access: AccessControl, status: NodeStatus, round_seconds: float) -> AsyncIterator[None]:
    """Run the block, and interrupt it with UsageError once the founder's signed revocations exclude this node."""

    def require_admitted() -> None:
        if objection := access.own_objection(Right.SERVE):
            status.report_expelled()
            raise UsageError(objection)

    async def watch() -> None:
        for rounds in itertools.count():
            await asyncio.sleep(round_seconds)
            access.load()  # `dsd revoke` writes the file of the founder's node.
            require_admitted()
            if access.roll_call.is_waiting:
                access.roll_call.load()  # `dsd admit` removes its file.
            if access.roll_call.is_waiting and rounds >= QUIET_ROUNDS and not status.problem:
                status.report_problem(Reason.RESTORED, AWAITS_MEMBERS)
            elif not access.roll_call.is_waiting and status.problem == Reason.RESTORED:
                status.clear_problem()

    require_admitted()
    async with in_background(watch()):
        yield
