"""`dsd-client status`: show which nodes serve a model, and whether all of its layers are covered."""

import asyncio
import json
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Table

from dsd_client.peers.model_choice import find_target
from dsd_client.peers.peer_view import PeerView, Survey, survey
from dsd_client.peers.swarm import Swarm
from dsd_core.membership.record import PeerRecord
from dsd_core.model.interface import Model
from dsd_core.network.last_swarm import LastSwarm
from dsd_core.network.transport import transport

MAX_TABLE_WIDTH = 400
"""Maximum width of the status table, in characters."""


async def status(join: Sequence[str], model: str | None, data_dir: Path, *, insecure_loopback: bool, as_json: bool) -> None:
    """Print the swarm's status as a table or JSON, then raise any error that prevents a session, such as NotCovered."""
    last = LastSwarm(data_dir)
    seeds = last.seeds(join)
    swarm = Swarm(seeds, transport(data_dir, insecure_loopback=insecure_loopback, secret=seeds.secret), last)
    try:
        source = await find_target(model, swarm)
        found, drafters = await asyncio.gather(survey(swarm, source.shape), swarm.known_drafters())
    finally:
        await swarm.close()
    if as_json:
        print(json.dumps(_as_json(source, found, drafters)), flush=True)
    else:
        _show(source, found, drafters)
    if found.problem is not None:
        raise found.problem


def _as_json(source: Model, found: Survey, drafters: Sequence[PeerRecord]) -> dict[str, Any]:
    return {
        "model": source.name,
        "num_layers": source.shape.num_layers,
        "covered": found.problem is None,
        "problem": str(found.problem) if found.problem else None,
        "peers": [asdict(peer) for peer in found.peers],
        "drafters": [
            {"address": str(each.addresses[0]), "peer_id": each.peer, "model": each.holding.model} for each in drafters
        ],
    }


def _show(source: Model, found: Survey, drafters: Sequence[PeerRecord]) -> None:
    console = Console()
    table = Table(box=None, header_style="bold", pad_edge=False)
    for name in ("layers", "address", "state", "round trip", "frame", "free KV tokens", "weights", "peer"):
        table.add_column(name, no_wrap=True)
    for peer in found.peers:
        table.add_row(*_row(peer), style=None if peer.state == "serving" else "dim")
    # Never truncate to the terminal's width: a partial peer id is useless.
    console.width = max(
        console.width, console.measure(table, options=console.options.update(max_width=MAX_TABLE_WIDTH)).maximum
    )
    console.print(table)
    for each in drafters:
        console.print(f"drafting with {each.holding.model}: {each.addresses[0]}", soft_wrap=True)
    if found.problem is None:
        names = " -> ".join(peer.address for peer in found.peers if peer.in_route)
        console.print(f"all {source.shape.num_layers} layers of {source.name} are covered: {names}", soft_wrap=True)


def _row(peer: PeerView) -> tuple[str, ...]:
    layers = f"{peer.layers[0]}:{peer.layers[1]}" if peer.layers else "?"
    capacity = f"{peer.free_positions} of {peer.total_positions}" if peer.total_positions else ""
    times = (_milliseconds(peer.round_trip_seconds), _milliseconds(peer.frame_seconds))
    return (layers, peer.address, peer.state, *times, capacity, peer.weights or "", peer.peer_id or "")


def _milliseconds(seconds: float | None) -> str:
    return "" if seconds is None else f"{seconds * 1000:.1f} ms"
