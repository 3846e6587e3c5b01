"""Select the target model from the user's choice or from the models that the swarm serves."""

import asyncio
import logging
from collections.abc import Awaitable
from contextlib import suppress

from dsd_client.swarm.failover.timers import MODEL_LIST_SECONDS
from dsd_client.swarm.peers.swarm import Swarm
from dsd_core.errors import DsdError, ModelNotFound, NoPeers, UsageError
from dsd_core.membership.record import is_same_model
from dsd_core.model_settings import split_name
from dsd_core.planning.needs import SwarmModel
from dsd_core.reporting.missing_machines import describe_vacancy
from dsd_core.system.tasks import cancel_all
from dsd_engine.loader.find import by_precedence, find_pinned, find_wanted, pinnable, with_settings
from dsd_engine.loader.shared_models import PeerModels, served_as
from dsd_engine.model.interface import Model

log = logging.getLogger(__name__)

MAX_LISTED_MODELS = 5
"""The maximum number of models listed in an error message. Unknown peers may advertise very many."""
HASHING_WAIT_SECONDS = 120.0
"""How long a client waits for a founder that is still hashing the only copy of its model."""


async def find_target(model: str | None, swarm: Swarm) -> Model:
    """Return the named model, or else the one that the swarm serves, or else, if no peer gives a list, the embedded one.

    Among several served models, the founder's choice wins, and then the embedded one. A hub model is read at
    the swarm's commit. Raise UsageError if the choice is ambiguous, and a DsdError such as ModelNotFound if the lookup fails.
    """
    if model:
        return await _find_named(model, swarm)
    served = await swarm.roster.served_models()
    if ordered := swarm.roster.ordered(served):
        return await open_served(ordered, swarm)
    if len(served) > 1:
        ours = await asyncio.to_thread(find_wanted, None)
        if any(is_same_model(ours.shape, each) for each in served):
            return ours
        names = ", ".join(repr(each.names[0][:100]) for each in served[:MAX_LISTED_MODELS])
        raise UsageError(
            "the swarm serves several models",
            f"name one of them with --model: {names}; nodes that should form one pipeline need the same model and quantisation",
        )
    if not served and (listed := swarm.roster.discovery.without_stages) is not None:
        raise NoPeers(describe_vacancy("a model", listed.relays))
    if not served and swarm.roster.has_answered:  # Otherwise the error that follows says more.
        log.warning("no --model was given and no peer names one, so the toy model is assumed")
    return await open_served(served[0], swarm) if served else await asyncio.to_thread(find_wanted, None)


async def open_served(wanted: SwarmModel, swarm: Swarm, root: str = "") -> Model:
    """Open a model of the swarm from this machine, the hub or peers. `root`, if given, is from the founder.

    Raises ModelNotFound if none has it, and NoPeers if the peers that share it do not deliver yet.
    """
    return await asyncio.to_thread(_peer_models(swarm).find_served, wanted, root)


async def _find_named(name: str, swarm: Swarm) -> Model:
    """Find a model by name. The settings that the name does not state are the swarm's, but never a stranger's template."""
    name, asked = split_name(name)
    # A local model is opened meanwhile.
    listing = asyncio.create_task(swarm.roster.served_models(wait=False, with_seconds=True))
    served: list[SwarmModel] = []
    try:
        files = await _find_files(name, listing, swarm)
        with suppress(DsdError, TimeoutError):  # Routing reports a swarm that does not answer.
            served = await asyncio.wait_for(listing, MODEL_LIST_SECONDS)
    finally:
        await cancel_all([listing])
    model = with_settings(files, asked, by_precedence(swarm.roster.ordered(served), served))
    if not model.shape.settings.template:
        return model
    if asked.template or swarm.is_private:
        return await asyncio.to_thread(_peer_models(swarm).fetch_template, model)
    log.warning("peers serve %s with their own chat template; if you trust them, name %s%s", name, name, model.shape.settings)
    return with_settings(files, asked)


async def _find_files(name: str, listing: Awaitable[list[SwarmModel]], swarm: Swarm) -> Model:
    """Find a named model without its settings. Only a hub model or a missing one waits for the `listing` of served models."""
    served = await listing if pinnable(name) else []
    try:
        return await asyncio.to_thread(find_pinned, name, served)
    except ModelNotFound as error:
        with suppress(DsdError):  # The missing model is the better hint.
            served = await listing
        if (wanted := served_as(name, served)) is None:
            raise
        return await asyncio.to_thread(_peer_models(swarm).instead_of, error, wanted, name)


def _peer_models(swarm: Swarm) -> PeerModels:
    swarm.weights.fetcher.attach()
    return PeerModels(swarm.weights, HASHING_WAIT_SECONDS, needs_tensors=False)
