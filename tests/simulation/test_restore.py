"""A founder that is restored from an old backup, among real nodes on the virtual clock."""

import asyncio
from dataclasses import replace
from unittest.mock import patch

import pytest

from dsd_core.errors import NoPeers, Refused
from dsd_core.network.access.exchange import exchange_revocations
from dsd_core.network.access.ledger import Ledger
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_core.network.seeds import Seeds
from dsd_core.network.transport import Secure
from dsd_launcher.backup_file import Backup
from dsd_node.commands.invitations import Invitations
from dsd_node.membership import gossip_calls
from dsd_node.switching.requests import Step, read_report
from testbed.simulation.machine import Computer
from testbed.simulation.model import GIB
from testbed.simulation.world import simulated
from tests.simulation.household import MODELS, SIZING

pytestmark = pytest.mark.faults("simulation")

FIRST, SECOND = MODELS
THIRD = replace(SECOND, name="sim/third", num_layers=5)
TOO_LARGE = replace(FIRST, name="sim/large", num_layers=40, layer_bytes=GIB)


def invite(world, name, *, may_serve=True):
    return Invitations(world.founder.data_dir).issue(name, may_serve=may_serve).code


async def revoke(world, *names):
    return await Invitations(world.founder.data_dir).withdraw(names, shared_code=False)


async def member(world, name):
    machine = world.add(name)
    machine.start(join=[invite(world, name)], sizing=SIZING)
    await world.until(lambda: machine.served and machine.address in dict(LastSwarm(world.founder.data_dir).read().seeds))
    return machine


async def club(world, computer=None):
    """Return a founder, its first member, and the backup that was made then."""
    north = world.add("north", computer)
    north.start(FIRST, sizing=SIZING)
    await world.until_served()
    return north, await member(world, "east"), Backup.of_node(north.data_dir).encode()


async def switch(world, model):
    world.switch(model)
    await world.until(lambda: read_report(world.founder.data_dir).has_ended)
    return read_report(world.founder.data_dir).step


async def until_all_serve(world, model, *machines):
    await world.until(lambda: all(each.served and each.served.model == model for each in machines))


async def restore_alone(world, backup):
    north = world.founder
    north.restore(backup)
    world.network.partition([world.machines["east"]])
    north.start()
    await world.until(lambda: north.served)


async def assert_refused(world, code, name):
    with pytest.raises(Refused, match=f"revoked the invitation of {name}"):
        async with world.client(join=[code]) as client:
            await client.generate([1], max_new_tokens=1)


@simulated
async def test_a_founder_at_a_new_address_invites_switches_and_revokes_later_members(world):
    north, east, backup = await club(world)
    south, never_joined = await member(world, "south"), invite(world, "guest", may_serve=False)
    await switch(world, SECOND)
    north.restore(backup)
    north.change_address()
    north.loads.clear()
    north.start()
    await until_all_serve(world, SECOND, north)
    assert {load.model for load in north.loads} == {SECOND}
    listed = (await Invitations(north.data_dir).members())["invitations"]
    assert [(each["name"], each["nodes"]) for each in listed] == [("east", ["east"]), ("south", ["south"])]

    assert "has the name guest; check for typos" in (await revoke(world, "south", "guest"))[1]
    await world.until(lambda: south.error, 60)
    await assert_refused(world, never_joined, "guest")
    south.start(join=[invite(world, "south")])
    assert await switch(world, THIRD) == Step.DONE
    await until_all_serve(world, THIRD, north, east, south)


@simulated
async def test_revoking_before_meeting_a_member_keeps_later_revocations(world):
    north, east, backup = await club(world)
    codes = {name: invite(world, name, may_serve=False) for name in ("ann", "bob", "cy")}
    await revoke(world, "ann")
    for name in ("bob", "cy"):
        await restore_alone(world, backup)
        await revoke(world, name)
        world.network.heal()
        await asyncio.sleep(60)
    north.kill()
    for name, code in codes.items():
        await assert_refused(world, code, name)
    assert east.served


@simulated
async def test_a_founder_without_other_nodes_learns_later_revocations_from_a_guest(world):
    north, east, backup = await club(world)
    east.kill()
    ann, bob = (invite(world, name, may_serve=False) for name in ("ann", "bob"))
    await revoke(world, "ann")

    async def bob_asks():
        async with world.client(join=[bob], data_dir=world.directory / "bob") as client:
            await client.generate([1], max_new_tokens=1)
            await asyncio.sleep(5)

    await world.until_calm()
    await bob_asks()
    await restore_alone(world, backup)
    with pytest.raises(NoPeers, match="run `dsd admit` on the founder"):
        await bob_asks()
    Invitations(north.data_dir).admit()
    await asyncio.sleep(2)
    await bob_asks()
    await assert_refused(world, ann, "ann")
    assert north.served


@pytest.mark.parametrize(("backed_up_members", "knows_a_revocation"), [(0, False), (1, False), (2, False), (2, True)])
@simulated
async def test_a_revoked_node_that_is_the_first_to_answer_stays_out(world, backed_up_members, knows_a_revocation):
    north = world.add("north")
    north.start(FIRST, sizing=SIZING)
    await world.until_served()
    await world.until_calm()
    backups = [Backup.of_node(north.data_dir).encode()]
    for name in ("east", "south"):
        await member(world, name)
        backups.append(Backup.of_node(north.data_dir).encode())
    east, south, backup = world.machines["east"], world.machines["south"], backups[backed_up_members]
    if knows_a_revocation:
        invite(world, "guest", may_serve=False)
        await revoke(world, "guest")
        await asyncio.sleep(60)
    south.kill()
    await revoke(world, "south")
    await world.until_calm()
    await restore_alone(world, backup)
    south.start()
    await asyncio.sleep(90)
    with pytest.raises(NoPeers, match="admits nobody"):
        await world.records(at=north)
    assert [event["reason"] for event in north.events if event["event"] == "problem"][-1] == "restored"
    world.network.heal()
    await world.until(lambda: south.error, 120)
    assert "revoked the invitation of south" in str(south.error)
    assert await switch(world, SECOND) == Step.DONE
    await until_all_serve(world, SECOND, north, east)
    assert [event["reason"] for event in north.events if event["event"] == "problem"][-1] == ""


@simulated
async def test_a_new_machine_with_the_shared_code_waits_until_the_owner_admits_it(world, caplog):
    north = world.add("north")
    north.start(FIRST, sizing=SIZING)
    await world.until_served()
    token = await world.join_token()
    await world.until_calm()
    north.restore(Backup.of_node(north.data_dir).encode())
    north.start()
    await world.until(lambda: north.served)
    west = world.add("west")
    west.start(join=[token], sizing=SIZING, wait=True)
    await asyncio.sleep(90)
    assert not west.served
    assert sum("run `dsd admit`" in each.getMessage() for each in caplog.records if each.name == gossip_calls.__name__) == 1
    Invitations(north.data_dir).admit()
    await world.until(lambda: west.served)


@simulated
async def test_a_member_that_has_only_the_code_and_the_founders_new_address_ends_the_wait(world):
    north, west = world.add("north"), world.add("west")
    north.start(FIRST, sizing=SIZING)
    await world.until_served()
    await world.until_calm()
    backup = Backup.of_node(north.data_dir)
    west.start(join=[await world.join_token()], sizing=SIZING)
    await world.until(lambda: west.served)
    await world.until_calm()
    north.restore(backup.encode())
    north.change_address()
    north.start()
    await world.until(lambda: north.served)
    west.kill()
    west.start(join=[f"{backup.code.encode()}@{north.address}"])
    assert await switch(world, SECOND) == Step.DONE
    await until_all_serve(world, SECOND, north, west)


@simulated
async def test_an_invitation_has_no_secret_and_its_node_serves_holders_of_the_shared_code_without_the_founder(world):
    north, east, _ = await club(world)
    assert LastSwarm(east.data_dir).read().secret is Seeds.parse([invite(world, "east")]).secret is None
    code = Backup.of_node(north.data_dir).code.encode()
    north.kill()
    west = world.add("west")
    west.start(join=[f"{code}@{east.address}"], sizing=SIZING)
    await world.until(lambda: west.served)
    async with world.client(join=[f"{code}@{east.address}"], trust=[east.peer_id]) as client:
        assert list((await client.generate([1], max_new_tokens=1)).token_ids) == FIRST.answer([1], 1)
    assert len(await revoke(world, "east")) == 1, "no note speaks of the secret"


@simulated
async def test_a_new_invitation_admits_a_machine_that_has_missed_its_second_revocation(world):
    """The machine's own gateway asks it for the revocations before any member does."""
    _, east, backup = await club(world)
    south = await member(world, "south")
    await restore_alone(world, backup)
    world.network.heal()
    await revoke(world, "south")
    await world.until(lambda: south.error)
    invite(world, "south")
    await revoke(world, "south")
    await asyncio.sleep(60)
    world.network.partition([world.founder, east])
    south.start(join=[code := invite(world, "south")])
    await asyncio.sleep(5)
    seeds = Seeds.parse([code])
    gateway = Secure.from_data_dir(world.directory / "gateway", seeds.secret, seeds.invitation)
    async with gateway.channel(south.address, south.peer_id) as channel:
        await exchange_revocations(channel, gateway.access, offers=False)
    await asyncio.sleep(5)
    world.network.heal()
    await asyncio.sleep(120)
    assert (south.error, bool(south.served)) == (None, True)


@simulated
async def test_a_new_invitation_admits_a_guest_that_has_missed_its_second_revocation(world):
    _, _, backup = await club(world)
    await restore_alone(world, backup)
    world.network.heal()

    async def ann_asks(code):
        async with world.client(join=[code], data_dir=world.directory / "ann") as client:
            return await client.generate([1], max_new_tokens=1)

    first = invite(world, "ann", may_serve=False)
    await revoke(world, "ann")
    await asyncio.sleep(60)
    with pytest.raises(Refused, match="revoked the invitation of ann"):
        await ann_asks(first)
    invite(world, "ann", may_serve=False)
    await revoke(world, "ann")
    await asyncio.sleep(60)
    assert list((await ann_asks(invite(world, "ann", may_serve=False))).token_ids) == FIRST.answer([1], 1)


@simulated
async def test_a_node_that_is_revoked_only_by_name_exits_again_after_a_restart(world):
    _, _, backup = await club(world)
    with patch.object(Ledger, "_generation", return_value=1000):  # Like a random key of 0.5.0, no backup can tell this one.
        south = await member(world, "south")
    south.kill()
    await restore_alone(world, backup)
    await revoke(world, "south")
    world.network.heal()
    for _ in range(2):
        south.start()
        await asyncio.sleep(60)
        assert "revoked the invitation of south" in str(south.error)


@pytest.mark.parametrize("attempt", [None, TOO_LARGE], ids=["no switch", "a failed switch"])
@simulated
async def test_starting_alone_does_not_undo_a_later_switch(world, attempt):
    north, east, backup = await club(world)
    await switch(world, SECOND)
    east.loads[:-1] = []
    await restore_alone(world, backup)
    assert north.served.model == FIRST
    assert attempt is None or await switch(world, attempt) == Step.FAILED
    world.network.heal()
    await until_all_serve(world, SECOND, north, east)
    assert {load.model for load in east.loads} == {SECOND}


@pytest.mark.parametrize("met_while", [Step.DOWNLOADING, Step.DONE])
@simulated
async def test_a_switch_that_begins_before_meeting_a_member_is_the_latest_order(world, met_while):
    north, east, backup = await club(world, Computer(download_bytes_per_second=10e6))
    await switch(world, SECOND)
    await restore_alone(world, backup)
    world.switch(THIRD)
    await world.until(lambda: read_report(north.data_dir).step == met_while)
    world.network.heal()
    await until_all_serve(world, THIRD, north, east)
    await world.until(lambda: read_report(north.data_dir).step == Step.DONE)


@simulated
async def test_an_old_copy_of_the_disk_that_names_its_model_follows_a_later_switch(world):
    north, east, _ = await club(world)
    copy = {path: path.read_bytes() for path in north.data_dir.iterdir() if path.is_file()}
    await switch(world, SECOND)
    north.kill()
    for path, content in copy.items():
        path.write_bytes(content)
    north.events.clear()
    north.start(FIRST)
    await until_all_serve(world, SECOND, north, east)
    assert [event["model"] for event in north.events if event["event"] == "switched"] == [SECOND.name]


@simulated
async def test_a_second_copy_of_a_running_founder_exits_with_one_line(world):
    north, _, backup = await club(world)
    copy = world.founder = world.add("copy")
    copy.restore(backup)
    copy.start()
    await world.until(lambda: copy.error, 30)
    assert copy.error.cause == f"a copy of this swarm's founder, with the same key, runs at {north.address}"
    assert north.served


@simulated
async def test_both_copies_say_so_when_the_lost_founder_returns(world):
    north, _, backup = await club(world)
    north.kill()
    copy = world.founder = world.add("copy")
    copy.restore(backup)
    copy.start(sizing=SIZING)
    await world.until(lambda: copy.served)
    world.founder = north
    north.start(FIRST)

    def problems(machine):
        return [event["message"] for event in machine.events if event["event"] == "problem"]

    await world.until(lambda: problems(north) and problems(copy))
    for machine, other in ((north, copy), (copy, north)):
        [line] = problems(machine)
        assert line.startswith(f"a copy of this swarm's founder, with the same key, runs at {other.address}; stop one")
