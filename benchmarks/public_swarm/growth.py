"""Volunteers join one after another. Each chooses its relays and its first span with the node's own code, and keeps both."""

from collections import Counter
from collections.abc import Sequence
from functools import partial
from statistics import mean

from benchmarks.public_swarm.volunteers import OCEAN_SECONDS, Machine, direct_seconds, draw_machine, memory_plan, record_of
from dsd_core.membership.record import PeerRecord
from dsd_core.planning.partition.members import members_of
from dsd_core.planning.partition.rebalancing import Rebalancer
from dsd_core.wire.records import MAX_RELAYS
from dsd_node.relay.client import possible_relays, rank_relays
from dsd_node.relay.limits import DEFAULT_NODES
from dsd_node.relay.survey import RelaySurvey


async def join_relays(seed: int, size: int, *, pings: bool = True) -> list[Machine]:
    """Return volunteers with their relays. A node that lacks one takes the next that appears."""
    nodes, records = list[Machine](), dict[Machine, PeerRecord]()
    for number in range(size):
        nodes.append(draw_machine(seed, number))
        for node in nodes:
            lacks_relay = node.is_relayed and len(node.relays) < MAX_RELAYS
            if lacks_relay:
                await _register(node, records, pings=pings)
            if lacks_relay or node not in records:
                records[node] = record_of(node, ())
    return nodes


async def _register(node: Machine, records: dict[Machine, PeerRecord], *, pings: bool) -> None:
    by_peer = {member.peer: member for member in records}
    load = Counter(relay for member in records for relay in member.relays)

    async def ping(record: PeerRecord) -> float:
        return direct_seconds(node, by_peer[record.peer])

    survey = RelaySurvey(ping)
    if pings:
        await survey.refresh(possible_relays(records.values(), node.peer))
    rank = partial(rank_relays, records.values(), node.peer, survey.round_trips)
    for _ in range(MAX_RELAYS - len(node.relays)):
        ranked = (by_peer[record.peer] for record in rank(by_load=bool(node.relays)))
        node.relays += [relay for relay in ranked if load[relay] < DEFAULT_NODES and relay not in node.relays][:1]


def far_share(nodes: Sequence[Machine]) -> float:
    """Return the share of the relayed nodes that have no relay on their side of an ocean."""
    relayed = [node for node in nodes if node.is_relayed]
    return mean([all(direct_seconds(node, relay) > OCEAN_SECONDS for relay in node.relays) for node in relayed] or [0.0])


def place(nodes: Sequence[Machine]) -> None:
    """Give each node the span that it would claim on arrival."""
    records: list[PeerRecord] = []
    for number, node in enumerate(nodes):
        elders = nodes[:number]
        members = members_of([*records, record_of(node, elders)])
        rebalancer = Rebalancer(node.peer, memory_plan(node.gib)[0])
        node.span = rebalancer.first_span(members, frozenset(elder.peer for elder in elders), on_gpu=bool(node.gpu))
        records.append(record_of(node, elders))
