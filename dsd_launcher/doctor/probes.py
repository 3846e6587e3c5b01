"""Asks a swarm for its members, calls each, and has them call each other. It opens no model, and wakes no unloaded node."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from ipaddress import ip_address
from itertools import permutations

from dsd_client.swarm.peers.contact import Contact
from dsd_client.swarm.peers.dialler import Dialler
from dsd_client.swarm.peers.peer_list import ROUTING_LIMIT, PeerList, list_stages
from dsd_client.swarm.peers.swarm import Swarm
from dsd_core.errors import DsdError
from dsd_core.membership.departures import Departure
from dsd_core.membership.ids import PeerId, public_bytes_of
from dsd_core.membership.record import NOT_DIALLABLE, PeerRecord
from dsd_core.network.access.founder import latest_order
from dsd_core.network.links.paths import Paths
from dsd_core.network.links.scopes import Scope, scope_of
from dsd_core.network.rpc.stubs import peer_stub
from dsd_core.network.seeds import Seeds, addresses_by_peer
from dsd_core.network.status import errors_of
from dsd_core.network.transport import Secure
from dsd_core.wire.v1 import peer_pb2
from dsd_launcher.doctor.facts import ExaminedSwarm, ListedMachine, SeedFailure
from dsd_node.commands.network_checks import CALL_SECONDS, measure_round_trip

MAX_SEEDS_ASKED = 6
MAX_PAIRED = 8
"""The most machines among which every path is tested, since the calls grow with the square."""


async def probe_swarm(seeds: Seeds, own: PeerId | None) -> ExaminedSwarm:
    """Observe the swarm under a throwaway identity, which takes no quota from the gateway and stores nothing."""
    swarm = Swarm(seeds, Secure.from_data_dir(None, seeds.secret, seeds.invitation))
    dialler = swarm.dialler
    try:
        asked = addresses_by_peer(seeds.peers)[:MAX_SEEDS_ASKED]
        answers = await asyncio.gather(*(_ask_seed(dialler, *seed, seeds.swarm or b"", own) for seed in asked))
        lists = [answer for answer in answers if isinstance(answer, PeerList)]
        if not any(lists) and seeds.may_be_on_lan:
            with suppress(DsdError):
                lists.append(await swarm.roster.discovery.stages("", ROUTING_LIMIT) or PeerList())

        departures = {each.record.peer: each for listed in lists for each in reversed(listed.departed)}
        known = [record for listed in lists for record in (*listed.alive, *listed.suspected, *listed.relays)]
        known += [each.record for each in departures.values()]
        machines = (record for record in known if not record.is_second)  # `dsd up` reports on its second node itself.
        latest = {record.peer: record for record in sorted(machines, key=lambda record: record.sequence)}
        records = sorted(latest.values(), key=lambda record: (record.holding.span.start, record.machine.name))
        dialler.learn(records)
        members = await asyncio.gather(*(_call(dialler, record, departures.get(record.peer)) for record in records))
        paths = await _test_paths(dialler, members, own) if seeds.may_serve else {}
        seen_host = await _seen_host(dialler, [each.record for each in members if not each.error and each.record.peer != own])
    finally:
        await swarm.close()
    failures = [answer for answer in answers if isinstance(answer, SeedFailure)]
    founder = seeds.invitation.grant.founder.peer if seeds.invitation else None
    return ExaminedSwarm(members, paths, failures, founder, latest_order(records, seeds.anchor), seen_host)


async def _ask_seed(
    dialler: Dialler, addresses: Paths, peer: PeerId | None, swarm: bytes, own: PeerId | None
) -> PeerList | SeedFailure:
    failures = []
    for address in addresses:
        try:
            _, shared = await dialler.dial(Contact(address, peer))
            with shared as channel:
                return await list_stages(channel, "", swarm, ROUTING_LIMIT, [own] if own else [])
        except DsdError as error:
            failures.append(SeedFailure(address, peer, error))
    return failures[0]  # Its further addresses are of its LAN, and may be other machines' in this one.


async def _call(dialler: Dialler, record: PeerRecord, departure: Departure | None) -> ListedMachine:
    try:
        _, shared = await dialler.dial(Contact.of(record))
        with shared as channel, errors_of(f"the node at {record.addresses[0]}"):
            await measure_round_trip(channel)  # The first call includes the handshake.
            return ListedMachine(record, departure, None, await measure_round_trip(channel), shared.is_relayed)
    except DsdError as error:
        return ListedMachine(record, departure, error)


async def _test_paths(
    dialler: Dialler, members: Sequence[ListedMachine], own: PeerId | None
) -> dict[tuple[PeerId, PeerId], bool]:
    paths = {}

    async def test(caller: PeerRecord, callee: PeerId) -> None:
        request = peer_pb2.ProbeRequest(peer=public_bytes_of(callee))
        with suppress(DsdError):
            _, shared = await dialler.dial(Contact.of(caller))
            with shared as channel, errors_of("a member"):
                for _ in range(2):  # The first attempt may only reveal a dead connection.
                    paths[caller.peer, callee] = (await peer_stub(channel).Probe(request, timeout=2 * CALL_SECONDS)).alive
                    if paths[caller.peer, callee]:
                        break

    paired = sorted(members, key=lambda each: (each.record.peer != own, bool(each.departure), each.record.placement.is_spare))
    pairs = permutations(paired[:MAX_PAIRED], 2)
    await asyncio.gather(*(test(caller.record, callee.record.peer) for caller, callee in pairs if caller.error is None))
    return paths


async def _seen_host(dialler: Dialler, records: Sequence[PeerRecord]) -> str | None:
    for record in records:
        if record.reachability not in NOT_DIALLABLE and scope_of(record.addresses[0].host) is Scope.INTERNET:
            with suppress(DsdError, ValueError):
                _, shared = await dialler.dial(Contact.of(record))
                with shared as channel, errors_of("a member"):
                    answer = await peer_stub(channel).DialBack(peer_pb2.DialBackRequest(), timeout=CALL_SECONDS)
                if scope_of(host := str(ip_address(answer.host))) is Scope.INTERNET:
                    return host
    return None
