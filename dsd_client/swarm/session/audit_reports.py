"""Tells stages that an audit has contradicted them. Each then checks its weights, and its owner learns of it."""

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress

from dsd_client.swarm.failover.timers import SIDE_CALL_SECONDS
from dsd_client.swarm.peers.stage import Stage
from dsd_core.errors import DsdError
from dsd_core.network.rpc.stubs import peer_stub
from dsd_core.network.status import errors_of
from dsd_core.wire.v1 import peer_pb2

log = logging.getLogger(__name__)


async def report_audit(suspects: Sequence[Stage], *, is_outvoted: bool, seconds: float = SIDE_CALL_SECONDS) -> None:
    """Report to the suspects of one pipeline, without any text. Log each that admits damage within `seconds`."""
    request = peer_pb2.ReportAuditRequest(is_outvoted=is_outvoted, suspects=len(suspects))

    async def tell(stage: Stage) -> None:
        with suppress(DsdError), stage.channel as channel, errors_of(f"the peer at {stage.address}"):
            response = await peer_stub(channel).ReportAudit(request, timeout=seconds)
            if response.is_damaged:
                log.warning("the node at %s has found its weights damaged, and repairs them or leaves", stage.address)

    await asyncio.gather(*map(tell, suspects))
