"""`dsd-client status`: show which nodes serve a model, and whether all of its layers are covered."""

import asyncio
import json
from collections.abc import Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from rich.console import Console

from dsd_client.cli.terminal import status_summary, status_table
from dsd_client.swarm.peers.diagnosis import join_command
from dsd_client.swarm.peers.model_choice import find_target
from dsd_client.swarm.peers.peer_view import Survey, survey
from dsd_client.swarm.peers.swarm import Swarm
from dsd_client.swarm.peers.swarm_listing import SwarmListing
from dsd_client.swarm.peers.trust_list import trusted_nodes
from dsd_core.errors import Code, DsdError, ErrorText, NotCovered
from dsd_core.membership.record import PeerRecord, Role, is_same_model
from dsd_core.membership.relays import sole_relay
from dsd_core.membership.releases import needed_but_incompatible
from dsd_core.network.banned_peers import BannedPeers
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_core.network.seeds import Seeds
from dsd_core.network.transport import transport
from dsd_core.reporting.missing_machines import gone_from
from dsd_core.reporting.other_models import other_models
from dsd_engine.loader.shared_models import served_as
from dsd_engine.model.shape import ModelShape
from dsd_engine.model.torch_support import TorchMissing

MAX_TABLE_WIDTH = 80
"""Maximum width of the status table, in terminal columns."""


async def status(
    join: Sequence[str],
    model: str | None,
    data_dir: Path,
    *,
    insecure_loopback: bool,
    as_json: bool,
    trust: Sequence[str] | None = None,
    summary: bool = False,
) -> None:
    """Print the swarm's status as a table, a summary or JSON, then raise any error that prevents a session."""
    last = LastSwarm(data_dir)
    seeds = last.seeds(join)
    connections = transport(data_dir, insecure_loopback=insecure_loopback, secret=seeds.secret, invitation=seeds.invitation)
    swarm = Swarm(seeds, connections, last, BannedPeers(data_dir), trusted_nodes(trust, seeds))
    name = None
    try:
        name, shape = await _model_to_show(model, swarm)
        swarm.disputes.restore(data_dir, shape)
        found, drafters = await asyncio.gather(survey(swarm, shape), swarm.roster.discovery.drafters())
        if found.problem is not None:
            await swarm.explain(found.problem, shape)
        listing = await swarm.roster.all_models() if swarm.roster.listed.alive else SwarmListing()
    except DsdError as error:
        if summary and not as_json:
            Console().print(status_summary.failed_verdict(error), soft_wrap=True)
        elif as_json and name is None and (listed := swarm.roster.discovery.without_stages) is not None:
            nothing = Survey([], error)
            print(json.dumps(_as_json("", 0, nothing, (), listed.relays) | {"also": [], "switched_by": None}), flush=True)
        raise
    finally:
        await swarm.close()
    drafter_ids = {each.peer for each in drafters}  # A drafter that was named with --join is probed like a stage.
    found = replace(found, peers=[peer for peer in found.peers if peer.peer_id not in drafter_ids])
    lost_relays = [each for each in found.departed if each.record.role is Role.RELAY]
    found = replace(found, departed=gone_from(shape, found.departed))
    records = [*swarm.roster.listed.alive, *swarm.roster.listed.relays] or [*swarm.roster.incompatible]
    lacks_machine = not (insecure_loopback or needed_but_incompatible(shape, records))
    if isinstance(found.problem, NotCovered) and found.problem.code != Code.UNTRUSTED and lacks_machine:
        _advise_joining(found.problem, seeds, records)
    others = other_models(listing.records, listing.departed, shape)
    switched_by = listing.order.switched_by if listing.order else ""
    if as_json:
        report = _as_json(name, shape.num_layers, found, drafters, records)
        print(json.dumps(report | {"also": list(map(asdict, others)), "switched_by": switched_by or None}), flush=True)
    elif summary:
        found = replace(found, departed=[*found.departed, *lost_relays])  # A machine's last entry is the one shown.
        Console().print(*status_summary.render(name, found, records, others, switched_by), sep="\n", soft_wrap=True)
    else:
        lines = status_table.render_shortfall(name, shape.num_layers, found, MAX_TABLE_WIDTH)
        lines += status_table.render(name, shape.num_layers, found, drafters, MAX_TABLE_WIDTH)
        lines += status_summary.render_others(others)
        lines += status_summary.render_switch(switched_by)
        lines += status_summary.render_incompatible(records)
        Console().print(*lines, sep="\n", soft_wrap=True)
    if found.problem is not None:
        raise found.problem


async def _model_to_show(model: str | None, swarm: Swarm) -> tuple[str, ModelShape]:
    """Return a model's name and shape: from its files, or from its nodes' records if the files need the missing PyTorch.

    No prompt is sent, so a false record can mislead only this display.
    """
    try:
        source = await find_target(model, swarm)
        return source.name, source.shape
    except TorchMissing:
        served = await swarm.roster.served_models()
        wanted = served_as(model, served) if model else swarm.roster.ordered(served) or next(iter(served), None)
        records = (await swarm.roster.list_nodes()).alive
        held = next((each.holding for each in records if wanted and is_same_model(each.holding, wanted)), None)
        if wanted is None or held is None:
            raise
    sizes = held.num_layers, held.hidden_size, held.vocab_size, held.max_positions
    return wanted.names[0], ModelShape(wanted.manifest_hash, *sizes, fingerprint=wanted.fingerprint)


def _advise_joining(problem: NotCovered, seeds: Seeds, records: Sequence[PeerRecord]) -> None:
    """Give the error the whole command for a further node. The status names the layers itself."""
    if seeds.anchor and problem.layers_to_add is None:
        return  # It has advice for the members of a private swarm.
    if command := join_command(seeds, records):
        problem.args = (ErrorText(problem.cause, f"add a machine with `{command}`"),)


def _as_json(
    name: str, num_layers: int, found: Survey, drafters: Sequence[PeerRecord], records: Sequence[PeerRecord]
) -> dict[str, Any]:
    """Return the output of `--json`.

    `late_inputs` lists why those are off on a LAN. `without_layers` lists dedicated relays, paused machines, and machines that
    are incompatible because they speak another protocol. `sole_relay` is the machine whose loss would disconnect the others.
    """
    relay = sole_relay(records)
    return {
        "model": name,
        "num_layers": num_layers,
        "covered": found.problem is None,
        "missing_layers": [[gap.start, gap.stop] for gap in status_table.missing_layers(found, num_layers)],
        "problem": str(found.problem) if found.problem else None,
        "missing_memory_bytes": found.missing_memory_bytes,
        "context_length": found.context_length,
        "better_split": found.better_split,
        "late_inputs": list(found.late_inputs),
        "departed": [_machine(each.record) | {"left_at": each.at} for each in found.departed],
        "without_layers": [_without_layers(each) for each in records if each.role is Role.RELAY],
        "sole_relay": _machine(relay[0]) if relay else None,
        "peers": [asdict(peer) for peer in found.peers],
        "drafters": [
            {"address": str(each.addresses[0]), "peer_id": each.peer, "model": each.holding.model} for each in drafters
        ],
        "relays": [{"address": address, "relayed_peers": count} for address, count in found.relays.items()],
        "saturated_relays": [{"address": address, "megabits": limit} for address, limit in found.saturated_relays.items()],
    }


def _without_layers(record: PeerRecord) -> dict[str, Any]:
    return _machine(record) | {"is_paused": record.is_paused, "is_set_aside": record.is_incompatible}


def _machine(record: PeerRecord) -> dict[str, Any]:
    return {"peer_id": record.peer, "name": record.machine.name or None, "release": record.release or None}
