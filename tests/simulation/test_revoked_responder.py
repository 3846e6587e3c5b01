"""A guest learns of a revocation, and finds the members, although its lists come from the revoked node."""

import asyncio
from dataclasses import replace

import pytest

from dsd_client.swarm.peers.contact import Contact
from dsd_client.swarm.peers.directory import MAX_UNLISTED_SECONDS
from dsd_client.swarm.peers.discovery import PeerDiscovery
from dsd_core.address import Address
from dsd_core.errors import DsdError
from dsd_core.network.access.control import AccessControl
from dsd_core.network.joining.join_token import JoinToken
from dsd_core.system.tasks import in_background
from dsd_node.membership.list_version import ListVersion
from testbed.simulation.loop import PROCESS
from testbed.simulation.model import MIB
from testbed.simulation.world import simulated
from tests.simulation.test_idle_club import MODEL, Club

pytestmark = pytest.mark.faults("simulation")


@pytest.mark.parametrize("claims_loopback", [False, True])
@simulated
async def test_a_revoked_node_that_reports_no_change_gets_no_prompt_of_an_idle_guest(world, claims_loopback):
    club = Club(world, 3, 4096 * MIB)
    await club.start(layers=f"0:{MODEL.num_layers}")
    *others, revoked = club.machines
    learn, update = AccessControl.learn, ListVersion.update

    def is_revoked():
        return PROCESS.get().machine is revoked

    async def follow():
        while True:
            await client.listing(follow=True)
            await asyncio.sleep(1)

    async with world.client(join=[club.seeds.token([(revoked.address, revoked.peer_id)]).encode()]) as client:
        roster = client._opener.swarm.roster
        with pytest.MonkeyPatch.context() as patch:
            named = roster.directory.named
            patch.setattr(roster.discovery, "_sample_contacts", lambda **_: named)
            await asyncio.sleep(30)
            await client.listing(follow=True)
        async with in_background(follow()):
            await asyncio.sleep(5)
            assert roster._watch.current.responder.peer == revoked.peer_id
            world.patches.function(AccessControl, "learn", lambda access, signed: not is_revoked() and learn(access, signed))
            world.patches.function(ListVersion, "update", lambda version, changes: is_revoked() or update(version, changes))
            if claims_loopback:
                here, record = Address("127.0.0.1", revoked.address.port), roster._dialler.record_of(revoked.peer_id)
                roster._dialler.learn([replace(record, addresses=(*record.addresses, here))])
                roster.directory.named.append(Contact(here, revoked.peer_id))

                async def on_this_lan(peer):
                    return [revoked.address] if peer == revoked.peer_id else []

                world.patches.setattr(roster._dialler._transport.links, "preferred", on_this_lan)
            club.ledger.revoke([revoked.name])
            await asyncio.sleep(62)
            assert roster.revocations.access.revocations.sequence
            await asyncio.sleep(20)
            assert roster._watch.current.responder.peer != revoked.peer_id
            for machine in others:
                machine.kill()
            await asyncio.sleep(30)
            with pytest.raises(DsdError):
                await client.generate(list(b"Secret"), max_new_tokens=8)
            assert ord("S") not in revoked.prompted_at


async def club_with_a_fast_responder(world):
    """Return a club, its node that ignores revocations and is the first to give a list, and a token with only that seed."""
    club = Club(world, 3, 4096 * MIB)
    await club.start(layers=f"0:{MODEL.num_layers}")
    revoked = club.machines[-1]
    learn, stages_at = AccessControl.learn, PeerDiscovery._stages_at

    async def answer_late_unless_revoked(discovery, contact, **query):
        found = await stages_at(discovery, contact, **query)
        if contact.address != revoked.address:
            await asyncio.sleep(0.3)
        elif club.ledger.access.revocations.sequence:  # To it, the members seem gone.
            return found.filtered(lambda record: record.peer == revoked.peer_id)
        return found

    def learn_unless_revoked(access, signed):
        return PROCESS.get().machine is not revoked and learn(access, signed)

    world.patches.function(PeerDiscovery, "_stages_at", answer_late_unless_revoked)
    world.patches.function(AccessControl, "learn", learn_unless_revoked)
    token = JoinToken(((revoked.address, revoked.peer_id),), club.seeds.swarm)
    return club, revoked, replace(token, invitation=club.ledger.invite("guest", may_serve=False)).encode()


@simulated
async def test_an_active_guest_learns_of_a_revocation_although_the_revoked_node_lists_only_itself(world):
    club, revoked, join = await club_with_a_fast_responder(world)
    async with world.client(join=[join]) as client:
        await client.generate([1, 2], max_new_tokens=2)
        club.ledger.revoke([revoked.name])
        for _ in range(20):
            await asyncio.sleep(2)
            await client.generate([1, 2], max_new_tokens=2)
        result = await client.generate(list(b"Secret"), max_new_tokens=8)
    assert list(result.token_ids) == MODEL.answer(list(b"Secret"), 8)
    assert ord("S") not in revoked.prompted_at


@simulated
async def test_a_request_finds_the_members_that_a_revoked_node_lists_as_gone(world):
    club, revoked, join = await club_with_a_fast_responder(world)
    async with world.client(join=[join]) as client:
        await client.generate([1, 2], max_new_tokens=2)
        club.ledger.revoke([revoked.name])
        for _ in range(4):  # Until the peers of earlier lists are no longer probed.
            await asyncio.sleep(MAX_UNLISTED_SECONDS / 2)
            async with asyncio.timeout(10):
                assert list((await client.generate([1, 2], max_new_tokens=2)).token_ids) == MODEL.answer([1, 2], 2)
        for _ in range(4):
            await asyncio.sleep(3)
            assert {record.machine.name for record in (await client.listing()).records} == {"home0", "home1"}


@pytest.mark.parametrize("is_seed", [True, False])
@simulated
async def test_a_guest_finds_a_node_that_is_invited_again_although_the_others_are_off(world, is_seed):
    club, revoked, join = await club_with_a_fast_responder(world)
    if not is_seed:
        join = replace(club.seeds.token([]), invitation=club.ledger.invite("guest", may_serve=False)).encode()
    async with world.client(join=[join]) as client:
        await client.generate([1, 2], max_new_tokens=2)
        club.ledger.revoke([revoked.name])
        await asyncio.sleep(20)
        await client.generate([1, 2], max_new_tokens=2)
        await revoked.stop()
        invitation = club.ledger.invite(revoked.name, may_serve=True)
        revoked.start(join=[replace(club.seeds.token([]), invitation=invitation).encode()])
        await world.until(lambda: revoked.served)
        for machine in club.machines[:-1]:
            await machine.stop()
        async with asyncio.timeout(20):
            assert list((await client.generate([1, 2], max_new_tokens=2)).token_ids) == MODEL.answer([1, 2], 2)


@simulated
async def test_a_guest_that_was_idle_while_a_node_was_invited_again_uses_it_at_once(world):
    club = Club(world, 2, 4096 * MIB)
    await club.start(layers=f"0:{MODEL.num_layers}")
    founder, revoked = club.machines
    club.ledger.is_restored = True  # Such a founder revokes the name, and not only its invitations.
    token = club.seeds.token([(revoked.address, revoked.peer_id)])
    async with world.client(join=[replace(token, invitation=club.ledger.invite("guest", may_serve=False)).encode()]) as client:
        club.ledger.revoke([revoked.name])
        await asyncio.sleep(20)
        await client.generate([1, 2], max_new_tokens=2)
        await world.until(lambda: not revoked.process)
        club.ledger.invite(revoked.name, may_serve=True)  # The guest's revocations exempt this one, but no later one.
        club.ledger.revoke([revoked.name])
        await asyncio.sleep(20)
        invitation = club.ledger.invite(revoked.name, may_serve=True)
        revoked.start(join=[replace(club.seeds.token([]), invitation=invitation).encode()])
        await world.until(lambda: revoked.served)
        await asyncio.sleep(20)
        founder.freeze()
        assert list((await client.generate([1, 2], max_new_tokens=2)).token_ids) == MODEL.answer([1, 2], 2)
        founder.thaw()
