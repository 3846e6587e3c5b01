"""Lets a node suspect its own --announce address, instead of the members that no longer find it."""

import asyncio
import math

from dsd_core.membership.record import NOT_DIALLABLE
from dsd_core.network.links.scopes import Scope, scope_of
from dsd_core.network.transport import Secure
from dsd_core.waiting import Reason
from dsd_node.membership.gossip import Gossiper
from dsd_node.node_config import NodeConfig
from dsd_node.node_status import NodeStatus
from dsd_node.reachability.announced_address import doubt_of, evidence_of_members, investigate, save_doubt
from dsd_node.reachability.port_mapping import router_host

LOOK_ROUNDS = 5.0
"""Gossip rounds between two looks at the member list. What it shows must last that long, which a false suspicion does not."""
RECHECK_ROUNDS = 120.0
"""Gossip rounds between two questions to the router. While a member is connected through the address, it is not asked."""


async def watch_address(config: NodeConfig, transport: Secure, gossiper: Gossiper, status: NodeStatus) -> None:
    """Report each doubt about a public --announce address, until cancelled. Without such an address, return at once."""
    if config.announce is None or config.listen.is_loopback or scope_of(config.announce.host) is not Scope.INTERNET:
        save_doubt(config.data_dir, None)
        return
    own, evidence, checked, rounds = transport.peer_id, None, None, math.inf
    while True:
        await asyncio.sleep(LOOK_ROUNDS * config.round_seconds)
        records, rounds = [signed.record for signed in gossiper.records], rounds + LOOK_ROUNDS
        before, evidence = evidence, evidence_of_members(config.announce, own, records, gossiper.departed, config.data_dir)
        if evidence != before or (evidence == checked and rounds < RECHECK_ROUNDS):
            continue
        checked, rounds, doubt = evidence, 0.0, None
        if not evidence.works:
            testers = (each for each in records if each.peer != own and each.reachability not in NOT_DIALLABLE)
            is_seen = any(scope_of(each.addresses[0].host) is Scope.INTERNET for each in testers)
            router = await router_host() if config.port_mapping else None
            doubt = doubt_of(await investigate(evidence, own, router, transport.links.puncher.public_host if is_seen else None))
        await asyncio.to_thread(save_doubt, config.data_dir, doubt)
        if doubt:
            status.report_problem(Reason.ANNOUNCE, doubt.message)
        elif status.problem == Reason.ANNOUNCE:
            status.clear_problem()
