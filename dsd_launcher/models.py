"""`dsd models`: the models of the swarm, of this machine and of the catalogue."""

import asyncio
import json
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict
from itertools import groupby

from dsd_client.peers.swarm import Swarm
from dsd_core.cli import command
from dsd_core.errors import DsdError
from dsd_core.home_files import Setup
from dsd_core.hub.catalogue import CATALOGUE
from dsd_core.membership.record import PeerRecord
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_core.network.seeds import Seeds
from dsd_core.network.transport import transport
from dsd_core.sizes import GIB, format_bytes, parse_gib
from dsd_launcher.disk import disk_usage, print_disk_usage
from dsd_launcher.home import Home
from dsd_launcher.output import printable, show
from dsd_launcher.saved_setup import chosen
from dsd_launcher.switching import plain_node
from dsd_node.__main__ import cli as node_cli
from dsd_node.sizing import Sizing
from dsd_node.switching.choices import CATALOGUED, SWARM, ModelChoice, list_choices, swarm_memory

SWARM_SECONDS = 5.0
"""How long the swarm gets to answer. The rest of the list is of use without it."""
HEADINGS = {SWARM: "in the swarm:", CATALOGUED: "catalogue:"}
FITS = {True: "fits", False: "too large", None: "may fit"}
MAX_NAME_COLUMN = 60
"""Longer names push only their own line to the right."""


def print_models(home: Home, *, as_json: bool, is_default_home: bool) -> None:
    setup, plain = home.read_setup(), plain_node(home, is_default_home=is_default_home)
    seeds = LastSwarm(home.client_dir).seeds(home.client_options()["join"]) if setup else LastSwarm(plain).seeds(())
    records = command.run(_records(seeds)) if seeds.peers or seeds.code else []
    memory, disk = swarm_memory(records), disk_usage(home)
    fast_bytes, own_bytes = (0, 0) if sum(memory) else _own_memory(setup)
    choices = list_choices(records, seeds.anchor, sizing_of(setup), own_bytes)
    if as_json:
        listed = {"machines": len(memory), "memory_bytes": sum(memory), "models": list(map(asdict, choices))}
        show(json.dumps({**listed, "own_memory_bytes": own_bytes or None, "disk": disk}))
        return
    width = min(MAX_NAME_COLUMN, max(len(choice.name) for choice in choices))
    drafts_width = min(MAX_NAME_COLUMN, max(len(_drafts(choice)) for choice in choices))
    show(f"  {'':{width}}  {'size':>9}  {'fit':9}  drafts")
    for source, group in groupby(choices, key=lambda choice: choice.source):
        show(HEADINGS.get(source, f"on this machine ({source}):"))
        for choice in group:
            show(printable(_line(choice, width, drafts_width, knows_memory=bool(sum(memory) or own_bytes))))
    print_disk_usage(disk, width)
    if sum(memory):
        machines = "1 machine" if len(memory) == 1 else f"{len(memory)} machines"
        show(f"\nThe fit is an estimate for {format_bytes(sum(memory))} on {machines}. `dsd use NAME` checks it, and switches.")
    elif own_bytes:
        share = f", {format_bytes(fast_bytes)} of it on the GPU" if fast_bytes < own_bytes else ""
        show(f"\nThe fit is estimated for this machine alone: {format_bytes(own_bytes)}{share}. `dsd up NAME` serves a model.")
    else:
        show("\nNo machine of a swarm answers, so the fit is unknown. `dsd up NAME` serves a model.")


def sizing_of(setup: Setup | None) -> Sizing:
    """Return the workload that this machine's node leaves KV cache for."""
    length = chosen(setup or Setup(()), node_cli, "context-length") or ""
    return Sizing(context_length=int(length)) if length.isdecimal() else Sizing()


def _own_memory(setup: Setup | None) -> tuple[int, int]:
    """Return the bytes that a node here could fill on its fastest devices, and in all; zeros if that cannot be measured."""
    from dsd_node.placement.machine_bytes import machine_bytes

    setup = setup or Setup(())
    with suppress(DsdError):
        gib = parse_gib(chosen(setup, node_cli, "memory") or "")
        return machine_bytes(chosen(setup, node_cli, "device") or "auto", None if gib is None else int(gib * GIB))
    return 0, 0


async def _records(seeds: Seeds) -> Sequence[PeerRecord]:
    swarm = Swarm(seeds, transport(None, insecure_loopback=False, secret=seeds.secret, invitation=seeds.invitation))
    try:
        with suppress(DsdError, TimeoutError):
            async with asyncio.timeout(SWARM_SECONDS):
                return (await swarm.roster.list_nodes()).alive
        return []
    finally:
        await swarm.close()


def _drafts(choice: ModelChoice) -> str:
    if not choice.is_supported:
        return ""
    drafter = "?" if choice.drafter is None else choice.drafter or "recall"
    return f"{drafter}, {choice.draft_head} head" if choice.draft_head else drafter


def _line(choice: ModelChoice, width: int, drafts_width: int, *, knows_memory: bool) -> str:
    size = format_bytes(choice.size_bytes) if choice.size_bytes else "?"
    fit = FITS[choice.fits] * knows_memory if choice.is_supported else "unsupported"
    title = choice.title if choice.name in CATALOGUE else choice.missing_library
    rest = f"{_drafts(choice):{drafts_width}}  {title}" if choice.is_supported else title
    return f"{'*' if choice.is_current else ' '} {choice.name:{width}}  {size:>9}  {fit:9}  {rest}".rstrip()
