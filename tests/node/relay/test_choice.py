"""Which relays a node registers with."""

from collections import Counter
from dataclasses import replace

from dsd_core.address import Address
from dsd_core.membership.record import NO_HOLDING, Capacity, PeerRecord, Reachability, Role, State
from dsd_core.network.identity import Identity
from dsd_core.release import PROTOCOL_VERSION
from dsd_node.relay.client import rank_relays


def member(host, reachability):
    offer = Role.TARGET, State.SERVING, NO_HOLDING, Capacity(0, 0)
    peer = Identity.ephemeral().peer_id
    return PeerRecord(peer, b"", 1, 60, PROTOCOL_VERSION, (Address(host, 4100),), *offer, reachability=reachability)


def test_nodes_with_the_same_nearest_relays_spread_their_second_over_all_others():
    relays = [member(f"203.0.113.{index}", Reachability.MAPPED if index == 3 else Reachability.DIRECT) for index in range(4)]
    round_trips = {relay.handle: 0.01 * (index + 1) for index, relay in enumerate(relays)}
    nodes = []
    for _ in range(6):
        node = replace(member("192.168.1.2", Reachability.RELAYED), round_trips=round_trips)
        records = [*relays, *nodes, node]
        first = rank_relays(records, node.peer)[0]
        second = next(relay for relay in rank_relays(records, node.peer, by_load=True) if relay != first)
        nodes.append(replace(node, relays=tuple(Address(each.addresses[0].host, 5100) for each in (first, second))))
    assert Counter(relay.host[-1] for node in nodes for relay in node.relays) == {"0": 6, "1": 2, "2": 2, "3": 2}
