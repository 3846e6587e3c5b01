"""Asks a private swarm's nodes which models they have stored, and tells its founder which ones are in demand."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass

import grpc.aio

from dsd_client.swarm.failover.timers import MODEL_LIST_SECONDS
from dsd_client.swarm.peers.contact import Contact
from dsd_client.swarm.peers.peer_list import MAX_PROBED_PEERS
from dsd_client.swarm.peers.swarm import Swarm
from dsd_client.swarm.peers.swarm_listing import SwarmListing
from dsd_core.errors import DsdError, ErrorText, NoPeers, ProtocolError, TimedOut
from dsd_core.membership.orders import OrderedModel
from dsd_core.membership.record import PeerRecord, State
from dsd_core.network.rpc.stubs import switch_stub
from dsd_core.network.status import errors_of
from dsd_core.planning.switch.stored import StoredModel, stored_models
from dsd_core.planning.switch.switch_leader import machine_name
from dsd_core.wire.orders import asker_line, model_to_wire, one_line
from dsd_core.wire.stored_spans import stored_from_wire
from dsd_core.wire.v1 import switch_pb2

MAX_REFUSAL_BYTES = 1000
FOUNDER_IS_AWAY = ErrorText("the machine that created the swarm is off or paused, and only it can switch", "start it")


@dataclass(frozen=True, slots=True)
class Inventory:
    """The models stored on the machines that are on."""

    models: Sequence[StoredModel] = ()
    refusal: str = ""
    """Why a request cannot switch the swarm now, and what to do; "" if it can."""
    is_final: bool = True
    """False if a node did not answer, so that asking again may find more."""


async def take_inventory(swarm: Swarm, listing: SwarmListing) -> Inventory:
    """Ask the founder and every node that follows it."""
    if (founder := _founder_in(listing)) is None:
        return Inventory(refusal=FOUNDER_IS_AWAY)
    following = (each for each in listing.records if each.switch is not None and each.state is not State.DRAINING)
    nodes = [founder, *(each for each in following if each is not founder)][:MAX_PROBED_PEERS]
    answers = await asyncio.gather(*(_list_stored(swarm, node) for node in nodes))
    founders, *others = (stored_from_wire(each.spans) if not isinstance(each, DsdError) else [] for each in answers)
    models = stored_models(founders, (span for spans in others for span in spans))
    if not isinstance(answers[0], DsdError) and not answers[0].switches_on_request:
        return Inventory(models, "the founder does not let requests switch; run `dsd use` or `dsd up --auto-switch on` there")
    if not isinstance(answers[0], DsdError) and answers[0].is_caller_invited:
        return Inventory(models, "an invitation does not let requests switch the swarm; ask its founder to run `dsd use`")
    return Inventory(models, is_final=not any(isinstance(answer, DsdError) for answer in answers))


async def report_demand(
    swarm: Swarm, listing: SwarmListing, models: Sequence[OrderedModel], askers: Sequence[str]
) -> list[str]:
    """Return for each model why the founder will not switch to it, or "". Raises DsdError if it cannot be told.

    `askers` say who waits for each of the first models. The others are only in use.
    """
    if (founder := _founder_in(listing)) is None:
        raise NoPeers(FOUNDER_IS_AWAY)
    request = switch_pb2.ReportDemandRequest(models=map(model_to_wire, models), askers=map(asker_line, askers))
    async with _calling(swarm, founder) as channel:
        with errors_of("the founder"):
            response = await switch_stub(channel).ReportDemand(request)
    if len(response.refusals) != len(models):
        raise ProtocolError("the founder has not answered for every model", "run the same release of DSD on all machines")
    return [one_line(refusal, MAX_REFUSAL_BYTES) for refusal in response.refusals]


async def _list_stored(swarm: Swarm, node: PeerRecord) -> switch_pb2.ListStoredResponse | DsdError:
    try:
        async with _calling(swarm, node) as channel:
            with errors_of(machine_name(node)):
                return await switch_stub(channel).ListStored(switch_pb2.ListStoredRequest())
    except DsdError as error:
        return error


def _founder_in(listing: SwarmListing) -> PeerRecord | None:
    return next((each for each in listing.records if listing.order and each.peer == listing.order.founder), None)


@asynccontextmanager
async def _calling(swarm: Swarm, node: PeerRecord) -> AsyncIterator[grpc.aio.Channel]:
    """Yield a channel to a listed node. Raises DsdError, and TimedOut if connecting and the block take too long."""
    try:
        async with asyncio.timeout(MODEL_LIST_SECONDS):
            _, channel = await swarm.dialler.dial(Contact.of(node))
            with swarm.dialler.asking(Contact.of(node), channel) as used:
                yield used
    except TimeoutError:
        raise TimedOut(f"{node.addresses[0]} did not answer in time", "it may be overloaded or frozen") from None
