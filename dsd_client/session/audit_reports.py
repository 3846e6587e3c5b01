"""Tells stages that an audit has contradicted them. Each then checks its weights, and its owner learns of it."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress

from dsd_client.failover.timers import SIDE_CALL_SECONDS
from dsd_client.peers.stage import Stage
from dsd_core.errors import DsdError
from dsd_core.membership.ids import PeerId
from dsd_core.network.rpc.stubs import peer_stub
from dsd_core.network.status import errors_of
from dsd_core.wire.v1 import peer_pb2


async def report_audit(
    suspects: Sequence[Stage],
    *,
    is_outvoted: bool,
    on_damaged: Callable[[PeerId], None] = lambda _: None,
    seconds: float = SIDE_CALL_SECONDS,
) -> None:
    """Report to the suspects of one pipeline, without any text. `on_damaged` gets each that admits damage within `seconds`."""
    request = peer_pb2.ReportAuditRequest(is_outvoted=is_outvoted, suspects=len(suspects))

    async def tell(stage: Stage) -> None:
        with suppress(DsdError), stage.channel as channel, errors_of(f"the peer at {stage.address}"):
            response = await peer_stub(channel).ReportAudit(request, timeout=seconds)
            if response.is_damaged:
                on_damaged(stage.peer)

    await asyncio.gather(*map(tell, suspects))
