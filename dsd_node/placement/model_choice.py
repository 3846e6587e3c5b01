"""Decides whether a starting node serves the model that it was given, the one it served last, or its swarm's."""

import asyncio

from dsd_core.errors import NoPeers
from dsd_core.membership.record import PeerRecord, Role
from dsd_core.network.seeds import NOT_ON_LAN
from dsd_core.planning.needs import wanted_model
from dsd_core.reporting.missing_machines import describe_incompatible
from dsd_core.system.tasks import in_background
from dsd_core.waiting import Reason
from dsd_node.membership.swarm_membership import SwarmMembership
from dsd_node.node_config import NodeConfig
from dsd_node.node_status import NodeStatus
from dsd_node.placement.layer_choice import LayerChoice

QUIET_ROUNDS = 2.0
"""Gossip rounds before a node says that it waits for a model. A running seed answers sooner."""
POLL_ROUNDS = 0.25


async def choose_model(
    config: NodeConfig, membership: SwarmMembership | None, choice: LayerChoice | None, status: NodeStatus, rounds: float
) -> tuple[str | None, list[PeerRecord]]:
    """Return the name of the model to serve and the peers' records, after waiting up to `rounds` gossip rounds for them.

    The name is None for the swarm's model, or else the toy model. With --wait, a node that has something to join waits for
    a model without limit. Otherwise, raises NoPeers if the swarm that was named has none.
    """
    records: list[PeerRecord] = []
    if membership and choice:
        lacks_model = not (config.model or membership.model)
        if lacks_model and config.wait and (config.join or membership.has_seeds or config.discovers_on_lan):
            return None, await _wait_for_model(config, membership, status)
        async with in_background(_report_silent_seeds(config, membership, status, rounds)):
            records = await choice.wait_for_peers(rounds, with_model=lacks_model)
    if config.model or wanted_model(records):
        return config.model, records
    if membership and membership.model:
        return membership.model, records
    if membership and membership.relies_on_lan and not membership.gossiper.has_met.is_set():
        raise NoPeers(membership.lan.blocked.problem or NOT_ON_LAN)
    if config.join and not records:
        raise NoPeers("no peer given by --join responded with a model", "check that they are running", "pass --model")
    if mismatch := describe_incompatible(records):
        raise NoPeers(mismatch)
    if records and all(record.role is Role.RELAY for record in records):
        raise NoPeers("this swarm has only relays so far", "pass --model to choose what it serves")
    status.fell_back_to_toy = True
    return None, records


async def _report_silent_seeds(config: NodeConfig, membership: SwarmMembership, status: NodeStatus, rounds: float) -> None:
    """With --wait, say why a node that has a model does not load it yet."""
    await asyncio.sleep(QUIET_ROUNDS * config.round_seconds)
    if config.wait and not membership.gossiper.has_met.is_set() and (seeds := membership.diallable_peers()):
        then = f"after {rounds * config.round_seconds:.0f} s this node starts alone, and keeps trying"
        status.report_waiting(Reason.PEERS, f"no node of the swarm answers at {seeds[0][0]}; {then}")


async def _wait_for_model(config: NodeConfig, membership: SwarmMembership, status: NodeStatus) -> list[PeerRecord]:
    """Return the peers' records once one of them names a model. Gossip and mDNS do the retrying."""
    rounds = 0.0
    while wanted_model(records := membership.peer_records()) is None:
        if rounds >= QUIET_ROUNDS:
            status.report_waiting(Reason.PEERS, _what_is_missing(membership, records))
        await asyncio.sleep(POLL_ROUNDS * config.round_seconds)
        rounds += POLL_ROUNDS
    return records


def _what_is_missing(membership: SwarmMembership, records: list[PeerRecord]) -> str:
    if mismatch := describe_incompatible(records):
        return mismatch
    if records or membership.gossiper.has_met.is_set():
        return "no node of the swarm has a model yet; if none is starting, start one with --model"
    if membership.lan.blocked.has_found_any:
        return membership.lan.blocked.problem or "a machine of the swarm is on this LAN; connecting to it"
    if membership.relies_on_lan:
        return NOT_ON_LAN
    if seeds := membership.diallable_peers():
        return f"no node of the swarm answers at {seeds[0][0]}; start it, or check the network"
    return "no node of the swarm was found on the LAN; start one with --model, or add its address to --join"
