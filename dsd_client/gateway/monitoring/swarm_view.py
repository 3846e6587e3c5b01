"""The swarm status served at /v1/dsd/swarm, for the web UI and other dashboards."""

import asyncio
from collections.abc import Sequence
from dataclasses import asdict, replace
from typing import Any

from typing_extensions import TypedDict

from dsd_client.chat.reasoning_setting import reasoning_offer
from dsd_client.gateway.gateway import Gateway
from dsd_client.gateway.models.served_model import advertised_name
from dsd_client.gateway.monitoring.drafts import Drafts, drafts_of
from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.peers.peer_list import MAX_PROBED_PEERS
from dsd_client.swarm.peers.peer_view import REFUSED, PeerView, Survey, coverage, listing
from dsd_client.swarm.peers.swarm_listing import SwarmListing
from dsd_core.address import Address
from dsd_core.errors import DsdError, NotCovered, cause_of
from dsd_core.membership.departures import Departure
from dsd_core.membership.record import ModelIdentity, PeerRecord, is_same_model
from dsd_core.planning.needs import held_models, second_models
from dsd_core.planning.partition.shortfall import missing_memory
from dsd_core.planning.switch import switching
from dsd_core.reporting.missing_machines import describe_departure, describe_incompatible, gone_from
from dsd_core.reporting.other_models import other_models
from dsd_core.reporting.swarm_wait import SwarmWait, wait_for
from dsd_core.system.tasks import first_of
from dsd_core.waiting import Reason, describe_problem

OUTAGE_POLL_SECONDS = 1.0


class Load(TypedDict):
    """The gateway's load: running and queued completions, and total throughput."""

    running: int
    waiting: int
    tokens_per_second: float


class Waiting(TypedDict):
    """Why the gateway does not serve the model yet: it was started with --wait, or the swarm is switching.

    `reason` is "peers", "layers", "loading", "upgrade" or "hub".
    """

    reason: str
    message: str


class Departed(TypedDict):
    """A machine that has left within a day. `left_at` is a Unix time."""

    peer_id: str
    name: str | None
    left_at: float
    message: str


class Download(TypedDict):
    """The progress of a download: `loaded_bytes` of its `total_bytes` have arrived."""

    loaded_bytes: int
    total_bytes: int


class Reasoning(TypedDict):
    """The reasoning settings that the model's template knows (`choices`), and whether a number of tokens can bound it.

    `default` and `default_budget` hold for a request that names none.
    """

    choices: list[str]
    default: str | None
    takes_budget: bool
    default_budget: int | None


class SwarmView(TypedDict):
    """A snapshot of the swarm, for the default model or the one that the request names.

    - `model`, `context_length` and `takes_images` describe that model. While the gateway waits, `model` may be "", and the
      length is 0.
    - `default_model` and `other_models` are served, and `stored_models` are only on the nodes' disks.
      Those are listed only to the owner, whose requests switch to them. `switched_by` says who has asked for the last switch.
    - `also` has the other loaded models and all second models, each with its `name`, `machines`, `is_second`, `context_length`,
      and a `problem` unless it takes requests. `status --json` prints the same list.
    - `next_model` is being downloaded for a switch, and `next_download` is the progress over all machines.
    - `projector_download` is the progress of the projector that an image waits for.
    - `peers` has an object for each peer, with the fields of the Python SDK's `PeerView`. Peers report these values themselves,
      so only `peer_id` identifies one, and a `name` may contain markup.
    - `coverage` counts the peers that serve each layer, and `is_covered` says whether requests can be served.
    - `missing_memory_bytes` is about how much memory one more machine would need to complete the model.
    - `outage_cause` names the machines whose absence stops the model, and `outage` adds what to do.
    - `set_aside` has a sentence for each machine that runs another protocol.
    - `better_split` says what `dsd rebalance` would gain, while a split waits for it.
    - `has_volunteers` says whether the swarm is public and has other machines than this one, which can read prompts.
    - `has_controls` says whether /v1/dsd/machine exists, and `is_paired` whether this is the port of paired devices.
    """

    model: str
    default_model: str | None
    other_models: list[str]
    also: list[dict[str, Any]]
    stored_models: list[str]
    switched_by: str | None
    next_model: str | None
    next_download: Download | None
    context_length: int
    takes_images: bool
    reasoning: Reasoning | None
    projector_download: Download | None
    is_covered: bool
    coverage: list[int]
    peers: list[dict[str, Any]]
    load: Load
    missing_memory_bytes: int | None
    waiting: Waiting | None
    has_volunteers: bool
    has_controls: bool
    is_paired: bool
    outage: str | None
    outage_cause: str | None
    departed: list[Departed]
    set_aside: list[str]
    better_split: str | None
    drafts: Drafts | None


async def swarm_view(gateway: Gateway, wanted: str | None = None) -> SwarmView:
    """Return the peers and layer coverage of the model `wanted` if it is listed, or else of the default model.

    Only a loaded model's peers are queried.
    """
    peers: Sequence[PeerView]
    router = gateway.router
    other = router.others.get(wanted or "")
    wait = wait_for(other, router.listing.records, router.listing.departed) if other else gateway.waiting
    drafts, outage, download, departed = None, None, None, list[Departure]()
    reasoning: Reasoning | None = None
    better_split: str | None = None
    incompatible: Sequence[PeerRecord] = router.listing.incompatible
    shown: ModelIdentity | None = other or router.listing.default()
    if wait:
        model, context_length, takes_images = (wanted if other else wait.model) or "", 0, False
        peers, missing = await asyncio.to_thread(_advertised, wait)
        outage = wait.message if wait.is_outage else None
    else:
        async with gateway.using(wanted if other else None) as served:
            client = served.client
            queries = first_of(client.survey(), _survey_of_outage(client)), client.context_length(), served.takes_images()
            found, context_length, takes_images = await asyncio.gather(*queries)
            reasoning = await asyncio.to_thread(_reasoning_of, gateway, client)
            if found.problem:
                outage = replace(await client.listing(), departed=tuple(found.departed)).outage(client.target.shape)
        model, peers, missing, shown = served.name, found.peers, found.missing_memory_bytes, client.target.shape
        incompatible = found.incompatible
        better_split = found.better_split
        departed, download = gone_from(client.target.shape, found.departed), projector_download(client)
        drafts = drafts_of(client, gateway.metrics.recent, has_head=any(peer.in_route and peer.draft_head for peer in peers))
    order = router.listing.order
    layers = coverage(peers)
    also = other_models(router.listing.records, router.listing.departed, shown)
    return {
        "model": model,
        "default_model": None if gateway.waiting else gateway.model,
        "other_models": list(router.others),
        "also": [asdict(replace(each, name=advertised_name(each.name))) for each in also],
        "stored_models": list(gateway.picker.last_stored()),
        "switched_by": (order and order.switched_by) or None,
        "next_model": advertised_name(order.proposed.name) if order and order.proposed else None,
        "next_download": _next_download(router.listing),
        "context_length": context_length,
        "takes_images": takes_images,
        "reasoning": reasoning,
        "projector_download": download,
        "is_covered": not wait and bool(layers) and all(layers),
        "coverage": layers,
        "peers": [asdict(peer) for peer in peers],
        "load": load_of(gateway),
        "missing_memory_bytes": missing,
        "waiting": {"reason": wait.reason, "message": wait.message} if wait else None,
        "has_volunteers": gateway.config.is_public and not all(map(_is_on_this_machine, peers)),
        "has_controls": gateway.config.controls is not None,
        "is_paired": False,
        "outage": outage,
        "outage_cause": outage and cause_of(outage),
        "departed": [
            {
                "peer_id": each.record.peer,
                "name": each.record.machine.name or None,
                "left_at": each.at,
                "message": describe_departure(each),
            }
            for each in departed
        ],
        "set_aside": [text for record in incompatible if (text := describe_incompatible([record]))],
        "better_split": better_split,
        "drafts": drafts,
    }


def _is_on_this_machine(peer: PeerView) -> bool:
    return Address.parse(peer.address).is_loopback and not peer.relays


def _reasoning_of(gateway: Gateway, client: SwarmClient) -> Reasoning | None:
    try:
        offer = reasoning_offer(client.target.tokenizer)
    except DsdError:  # A request reports a template that cannot run.
        return None
    setting = gateway.config.reasoning()
    return {
        "choices": list(offer.choices),
        "default": offer.choice_for(setting),
        "takes_budget": offer.takes_budget,
        "default_budget": int(setting) if setting and setting.isdecimal() else None,
    }


def _next_download(listing: SwarmListing) -> Download | None:
    """Sum up what the machines download for the proposed model."""
    if not (listing.order and listing.order.proposed):
        return None
    answered = [answer for _, answer in switching.answers(listing.records, listing.order)]
    loaded, total = sum(each.loaded_bytes for each in answered), sum(each.bytes_to_load for each in answered)
    return {"loaded_bytes": loaded, "total_bytes": total} if total else None


def projector_download(client: SwarmClient) -> Download | None:
    download = client.images.download
    return {"loaded_bytes": download[0], "total_bytes": download[1]} if download else None


def load_of(gateway: Gateway) -> Load:
    admission = gateway.admission
    return {"running": admission.running, "waiting": admission.waiting, "tokens_per_second": gateway.metrics.tokens_per_second}


async def _survey_of_outage(client: SwarmClient) -> Survey:
    """Once the peer list shows an outage, describe the swarm from it. A probe of a machine without power takes 10 s."""
    while True:
        await asyncio.sleep(OUTAGE_POLL_SECONDS)
        found, shape = await client.listing(), client.target.shape
        if outage := found.outage(shape):
            absent = {each.record.peer for each in found.departed}
            records = [record for record in found.records[:MAX_PROBED_PEERS] if record.peer not in absent]
            missing = await asyncio.to_thread(missing_memory, records, shape)
            peers = listing(map(PeerView.advertised, records))
            problem = NotCovered(outage)
            return Survey(
                peers, problem, missing_memory_bytes=missing, departed=found.departed, incompatible=found.incompatible
            )


def _advertised(wait: SwarmWait) -> tuple[list[PeerView], int | None]:
    """Return the peers as their records describe them, and the bytes of memory that the awaited model lacks."""
    models = held_models(wait.records)
    named = (each for each in (*models, *second_models(wait.records)) if wait.model in each.names)
    model = next(named, models[0] if models else None)
    peers = []
    for record in wait.records[:MAX_PROBED_PEERS]:
        if record.is_second and not (model and is_same_model(record.holding, model)):
            continue
        peer = PeerView.advertised(record)
        if model and not is_same_model(record.holding, model):
            peer = replace(peer, state=REFUSED, problem=describe_problem(Reason.OTHER_MODEL), problem_code=Reason.OTHER_MODEL)
        peers.append(peer)
    return listing(peers), missing_memory(wait.records, model) if model and wait.reason is not Reason.UPGRADE else None
