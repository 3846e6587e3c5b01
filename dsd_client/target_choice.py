"""Which model a client asks."""

import asyncio

from dsd_client.peers.swarm import Swarm
from dsd_core.errors import UsageError
from dsd_core.membership.record import is_same_model
from dsd_core.model.find import find_pinned, find_wanted, pinnable
from dsd_core.model.interface import Model

MOST_NAMES = 5
"""The most models that an error names, so that it stays one line: strangers may serve very many."""


async def find_target(model: str | None, swarm: Swarm) -> Model:
    """The model that was named; without a name the one that the swarm serves, and where it says of none, the embedded one. That
    also has precedence among several: who named no model has always got it. A hub model is read at the swarm's commit.

    Raises UsageError where the swarm serves several others, ModelNotFound and the like.
    """
    if model:
        served = await swarm.served_models(wait=False) if pinnable(model) else []
        return await asyncio.to_thread(find_pinned, model, served)
    served = await swarm.served_models()
    if len(served) > 1:
        ours = await asyncio.to_thread(find_wanted, None)
        if any(is_same_model(ours.shape, each) for each in served):
            return ours
        names = ", ".join(repr(each.names[0][:100]) for each in served[:MOST_NAMES])
        raise UsageError(f"the swarm serves several models; name one of them with --model: {names}")
    return await asyncio.to_thread(find_wanted, served[0] if served else None)
