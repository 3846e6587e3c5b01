"""Finds out why a swarm is of no use, and words that for the user."""

import asyncio
import logging
from collections.abc import Iterable, Sequence

from dsd_client.swarm.peers.contact import Contact
from dsd_client.swarm.peers.dialler import Dialler
from dsd_client.swarm.peers.peer_list import PeerList
from dsd_core.errors import Code, DsdError, ErrorText, NoPeers, NotCovered, Refused
from dsd_core.membership.record import NOT_DIALLABLE, PeerRecord, State, is_same_model
from dsd_core.network.joining.seed_records import seed_records, stale_token_message
from dsd_core.network.seeds import Seeds
from dsd_core.planning.model_mismatch import MAX_NAME_CHARACTERS, covers, has_same_dimensions
from dsd_core.planning.needs import SwarmModel
from dsd_core.reporting.missing_machines import describe_vacancy
from dsd_engine.model.shape import ModelShape

log = logging.getLogger(__name__)
MAX_LISTED = 16
"""The most such nodes that are listed. A public swarm may have very many."""


def name_outage(error: DsdError, model: ModelShape, listed: PeerList, silence: str | None, *, has_code: bool) -> None:
    """Let an error name the machines that are missing. A swarm with a join code is run by `dsd up`, which has no --layers."""
    if outage := silence or listed.outage(model):
        error.args = (outage,)
    elif isinstance(error, NotCovered) and has_code and error.code != Code.UNTRUSTED:
        error.args = (ErrorText(error.cause, "run `dsd up` on the machine that had them, or add a machine"),)
    else:
        return
    if isinstance(error, NotCovered):
        error.layers_to_add = None


def name_vacancy(error: DsdError, model: ModelShape, listed: PeerList | None) -> None:
    """Let an error name the missing layers, if a peer has answered with `listed`, which has no stage at all."""
    if listed is None:
        return
    vacancy = describe_vacancy(f"layers 0:{model.num_layers}", listed.relays)
    if isinstance(error, Refused) and error.is_loading and not listed.relays:
        error.args = (vacancy,)  # A node refuses like this long before it has chosen any layers.
    elif listed.incompatible and isinstance(error, NoPeers | Refused):
        error.args = (vacancy,)
    elif isinstance(error, NoPeers) and listed.relays:
        outage = listed.outage(model)
        error.args = (outage or vacancy,)
        error.may_be_rejoined = outage is None


def join_command(seeds: Seeds, records: Sequence[PeerRecord]) -> str | None:
    """Return the command for a further node, which picks the missing layers by itself, or None if no node can be dialled."""
    named = [address for address, peer in seeds.peers if peer is None]
    reachable = [each.addresses[0] for each in records if each.reachability not in NOT_DIALLABLE]
    host = min([*named, *reachable], key=lambda address: address.is_loopback, default=None)
    join = "TOKEN" if seeds.anchor else host  # A private swarm's token is a secret.
    return with_join("dsd-node start", join)


def with_join(command: str, join: object) -> str | None:
    """Return `command` with `--join`, or None if there is nothing to join. In any shell, only IPv6's brackets need quotes."""
    word = f'"{join}"' if "[" in str(join) else join
    return f"{command} --join {word}" if join else None


def advise_joining(error: DsdError, seeds: Seeds, listed: PeerList) -> None:
    """Replace the advice to pin a span with --layers, which suits only nodes that cannot gossip, by a whole command."""
    span = error.layers_to_add if isinstance(error, NotCovered) else None
    if span and (command := join_command(seeds, [*listed.alive, *listed.relays])):
        error.args = (ErrorText(error.cause, f"add a machine for layers {span.start}:{span.stop} with `{command}`"),)


def name_successor(error: DsdError, successor: SwarmModel) -> None:
    cause = f"the swarm now serves {successor.names[0][:MAX_NAME_CHARACTERS]!r}, and has no pipeline for this client's model"
    error.args = (ErrorText(cause, "ask for that model, or run `dsd use` on the founder"),)


async def why_unlisted(dialler: Dialler, contacts: Sequence[Contact], swarm: bytes) -> DsdError | None:
    """Return why none of `contacts` lists the swarm, or None if one does. It is Refused only if waiting cannot help."""
    errors = await asyncio.gather(*(_error_at(dialler, contact, swarm) for contact in dialler.known(contacts)))
    if not errors or not all(errors):
        return None
    return min(filter(None, errors), key=lambda error: (error.code != Code.FORGED_INVITATION, isinstance(error, Refused)))


async def _error_at(dialler: Dialler, contact: Contact, swarm: bytes) -> DsdError | None:
    try:
        _, channel = await dialler.dial(contact)
        with channel as used:
            await seed_records(used, contact.address, swarm)
    except Refused as error:
        return Refused(stale_token_message(error), code=error.code)
    except DsdError as error:
        log.debug("%s", error)
        return NoPeers(f"no node of the swarm answers at {contact.address}", "start it, or check the network")
    return None


def refusals_of_other_models(records: Iterable[PeerRecord], model: ModelShape) -> dict[Contact, Refused]:
    """Return an error for each node that was probably meant to serve `model`, but holds another.

    These are the nodes with a variant of the model and, while it lacks layers, those with any other.
    """
    active = [record for record in records if record.state is not State.DRAINING and not record.is_second]
    is_covered = covers([record.holding.span for record in active if is_same_model(record.holding, model)], model.num_layers)
    others = [record for record in active if not is_same_model(record.holding, model)]
    variants = [record for record in others if has_same_dimensions(record.holding, model)]
    strangers = [] if is_covered else [record for record in others if not has_same_dimensions(record.holding, model)]
    return {Contact.of(record): _refusal(record, model) for record in [*variants, *strangers][:MAX_LISTED]}


def _refusal(record: PeerRecord, model: ModelShape) -> Refused:
    holding = record.holding
    what = "another quantisation or fine-tune" if has_same_dimensions(holding, model) else "another model"
    if holding.settings != str(model.settings):
        what += ", or one with another --yarn or --chat-template"
    return Refused(
        f"the peer at {record.addresses[0]} holds layers {holding.span.start}:{holding.span.stop} of "
        f"{holding.model[:MAX_NAME_CHARACTERS] + holding.settings!r}, {what}",
        "to add it to this pipeline, restart it with the same --model",
        code=Code.OTHER_MODEL,
    )
