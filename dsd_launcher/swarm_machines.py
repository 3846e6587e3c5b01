"""The machines that `dsd plan`, `dsd models` and the page plan for: those of the running swarm, or else this one."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

from dsd_client.swarm.peers.swarm import Swarm
from dsd_core.cli import command
from dsd_core.errors import DsdError
from dsd_core.local_state.fetched_drafter import needs_fetching
from dsd_core.local_state.home_files import Setup
from dsd_core.membership.record import PeerRecord
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_core.network.seeds import Seeds
from dsd_core.network.transport import transport
from dsd_launcher.home import Home
from dsd_launcher.programs import drafter_of
from dsd_launcher.saved_setup import node_config_of
from dsd_launcher.switching import plain_node
from dsd_node.forecast.machines import SwarmMachine, machines_in, this_machine

SWARM_SECONDS = 5.0
"""How long the swarm gets to answer. A plan for this machine alone is of use without it."""


def seeds_of(home: Home, *, is_default_home: bool) -> Seeds:
    if home.read_setup():
        return LastSwarm(home.client_dir).seeds(home.client_options()["join"])
    return LastSwarm(plain_node(home, is_default_home=is_default_home)).seeds(())


def ask_for_records(seeds: Seeds) -> Sequence[PeerRecord]:
    """Return the records of the swarm's nodes, or none if no node answers in time."""
    return command.run(_records(seeds)) if seeds.peers or seeds.code else []


def running_machines(home: Home, records: Sequence[PeerRecord]) -> list[SwarmMachine]:
    return machines_in(records, home.read_state().peer_id)


def own_machine(setup: Setup | None) -> SwarmMachine:
    """Describe the node that `dsd up` would start here with its saved options."""
    setup = setup or Setup(())
    config = node_config_of(setup)
    machine = this_machine(config.device, config.memory, config.sizing)
    wants_drafter = needs_fetching(drafter_of(setup))
    resources = replace(machine.resources, wants_head=config.draft_head != "off", wants_drafter=wants_drafter)
    return replace(machine, resources=resources)


def open_swarm(seeds: Seeds) -> Swarm:
    return Swarm(seeds, transport(None, insecure_loopback=False, secret=seeds.secret, invitation=seeds.invitation))


async def _records(seeds: Seeds) -> Sequence[PeerRecord]:
    swarm = open_swarm(seeds)
    try:
        with suppress(DsdError, TimeoutError):
            async with asyncio.timeout(SWARM_SECONDS):
                return (await swarm.roster.list_nodes()).alive
        return []
    finally:
        await swarm.close()
