"""The facts about a swarm that a shareable report may state.

These classes are the report's allow-list. They have no field for an address, a key, a machine's name or a path.
"""

import asyncio
import os
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

import psutil

from dsd_client.cli.bench.stage_profile import plain_times
from dsd_client.processing.target_model import TargetModel
from dsd_client.swarm.client import SwarmClient
from dsd_client.swarm.drafters.draft_cache import DraftCacheSource
from dsd_client.swarm.peers.pipeline_costs import usable_head
from dsd_client.swarm.peers.stage import CPU_SALT, Stage, coarsest_dtype
from dsd_client.swarm.peers.transfer import activations_of, hop_formats
from dsd_core.membership.ids import public_bytes_of
from dsd_core.membership.record import MachineInfo, Reachability
from dsd_core.network.cpu_tag import cpu_tag
from dsd_core.planning.routes.ways import advertised_round_trips
from dsd_core.speculation.costs import CostCurve
from dsd_core.wire.bandwidth import bandwidths_from_wire
from dsd_core.wire.profile import PlainTimes
from dsd_core.wire.v1 import stage_pb2
from dsd_engine.drafters.local import DraftModelSource
from dsd_engine.model.interface import Runtime
from dsd_engine.model.platform_info import describe_platform
from dsd_engine.weights import toy_model
from dsd_engine.weights.hub.catalogue import CATALOGUE
from dsd_engine.weights.hub.names import HubName, expand_short_name, strip_hub_url

PROBES = 3
"""The number of further round trips to each stage, so that a connection's setup is not taken for latency."""
PUBLISHERS = frozenset(entry.hub_name.partition("/")[0].lower() for entry in CATALOGUE.values())
"""The hub accounts that a report names. Any other may be the user's own."""
UNNAMED = "a local model"
CLIENT = "client"
"""The client's label. Stages are numbered."""


@dataclass(frozen=True, slots=True)
class MachineFacts:
    """The hardware and builds of the client or of a stage. Empty text and zero mean unknown."""

    label: str
    platform: stage_pb2.Platform
    gpu: str = ""
    memory_bytes: int = 0
    shares_cpu_with: str = ""
    """The label of an earlier machine that computes on the same cores."""


@dataclass(frozen=True, slots=True)
class StageFacts:
    machine: MachineFacts
    layers: range
    costs: CostCurve | None


@dataclass(frozen=True, slots=True)
class LinkFacts:
    """A network link between two labelled machines. None means that it was not measured."""

    ends: tuple[str, str]
    round_trip_seconds: float | None
    bytes_per_second: float | None = None
    has_relay: bool = False
    """Whether one end is reachable from outside its network only through a relay."""


@dataclass(frozen=True, slots=True)
class ModelFacts:
    name: str
    weights: str
    """The quantisation, or else the dtype."""
    num_layers: int
    hidden_size: int
    vocab_size: int
    activations: str
    draft_head: str
    """The kind of the last stage's draft head, or "" if there is no usable one."""
    architecture: str = ""


@dataclass(frozen=True, slots=True)
class SwarmFacts:
    model: ModelFacts
    client: MachineFacts
    stages: Sequence[StageFacts]
    links: Sequence[LinkFacts]
    plain: PlainTimes | None = None
    """llama.cpp alone on the last stage's layers."""


async def gather_facts(client: SwarmClient) -> tuple[SwarmFacts, Sequence[Stage]]:
    """Describe the pipeline that a new session would use, and return its stages too. Raises DsdError without one."""
    opener = client._opener  # The SDK offers neither its stages nor its drafter.
    pipeline = await opener.pipeline()
    stages = await opener.swarm.remeasure(pipeline, PROBES)
    drafter = client._drafter.beside if isinstance(client._drafter, DraftCacheSource) else client._drafter
    own = await asyncio.to_thread(_client_facts, drafter.runtime if isinstance(drafter, DraftModelSource) else None)
    return replace(facts_of(client.target, own, stages), plain=await plain_times(stages[-1])), stages


def _client_facts(drafting: Runtime | None) -> MachineFacts:
    gpus = ", ".join(drafting.gpus) if drafting else ""
    return MachineFacts(CLIENT, describe_platform(drafting), gpus, psutil.virtual_memory().total)


def facts_of(target: TargetModel, client: MachineFacts, stages: Sequence[Stage]) -> SwarmFacts:
    """Pick the shareable facts out of a pipeline's descriptions and records."""
    labels = {stage: f"stage {number}" for number, stage in enumerate(stages, 1)}
    cpu_users = {cpu_tag(CPU_SALT): client.label}
    described = []
    for stage, label in labels.items():
        info, tag = stage.record.machine if stage.record else MachineInfo(), stage.description.cpu_tag
        machine = MachineFacts(label, stage.description.platform, info.gpu, info.memory_bytes, cpu_users.get(tag, ""))
        described.append(StageFacts(machine, stage.span, stage.costs))
        if tag:
            cpu_users.setdefault(tag, label)

    links = [LinkFacts((client.label, labels[stage]), stage.round_trip, has_relay=_is_relayed(stage)) for stage in stages]
    round_trips = advertised_round_trips({stage: stage.record for stage in stages if stage.record})
    for sender, receiver in pairwise(stages):
        seconds = round_trips.get((sender, receiver), round_trips.get((receiver, sender)))
        bandwidth = bandwidths_from_wire(sender.description).get(public_bytes_of(receiver.peer))
        links.append(LinkFacts((labels[sender], labels[receiver]), seconds, bandwidth, _is_relayed(receiver)))

    shape, head = target.shape, usable_head(stages)
    # A name that peers gave may be a relative path on their disk. Only a hub model has a revision.
    is_on_hub = any(stage.record and stage.record.holding.revision for stage in stages)
    model = ModelFacts(
        name=public_model_name(target.name, is_on_hub=is_on_hub),
        weights=shape.quantisation or coarsest_dtype(stages).value,
        num_layers=shape.num_layers,
        hidden_size=shape.hidden_size,
        vocab_size=shape.vocab_size,
        activations=", ".join(dict.fromkeys(hop_formats(stages))) or activations_of(stages).value,
        draft_head=head.kind if head else "",
        architecture=target.architecture,
    )
    return SwarmFacts(model, client, described, links)


def _is_relayed(stage: Stage) -> bool:
    return stage.record is not None and stage.record.reachability is Reachability.RELAYED


def public_model_name(name: str, *, is_on_hub: bool) -> str:
    """Return a model's name on the hub, without an account that may be the user's. A path gives `UNNAMED`."""
    if (toy := toy_model.name_of(name).partition(":")[0]) in toy_model.DIRECTORIES:
        return f"{toy} (a toy model)"
    hub = HubName.parse(expand_short_name(strip_hub_url(name)))
    if hub is None or "/" not in hub.repository_id or os.path.exists(hub.repository_id):
        return UNNAMED
    owner, _, repository = hub.repository_id.partition("/")
    quantisation = f":{hub.quantisation}" if hub.quantisation else ""
    if owner.lower() in PUBLISHERS:
        return hub.repository_id + quantisation
    return repository + quantisation if is_on_hub else UNNAMED


def public_drafter_name(name: str) -> str:
    """Reword `Stats.drafter`, which may hold a path, a peer's address or an error message."""
    if name in ("", "recall", "ngram"):
        return {"": "none", "recall": "draft cache and n-gram lookup, no draft model", "ngram": "n-gram lookup"}[name]
    if name.startswith("ngram: "):
        return "n-gram lookup, as a fallback"
    if name.endswith(" and ngram"):  # This client has loaded it, so a name that is no path here is the hub's.
        return public_model_name(name.removesuffix(" and ngram"), is_on_hub=True)
    return "a drafter node"
