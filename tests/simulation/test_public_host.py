"""The host of a public swarm switches its model and excludes nodes, and volunteers follow as far as they can and may."""

import asyncio
import shutil
from dataclasses import replace

import pytest

from dsd_core.errors import DsdError, ModelNotFound
from dsd_core.membership.record import SharingInfo
from dsd_core.network.access.control import AccessControl
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_core.waiting import Reason
from dsd_engine.loader import find
from dsd_engine.weights.sharing.peer_weights import PeerWeights
from dsd_node.commands.exclusion import exclude
from dsd_node.serving_history import ordered_model_of
from dsd_node.switching import coordinator, hosting
from dsd_node.switching.follower import VOLUNTEERS_FAILURE
from dsd_node.switching.requests import Step, read_report
from testbed.simulation.loop import PROCESS
from testbed.simulation.machine import Computer
from testbed.simulation.model import GIB, MIB, FakeModel
from testbed.simulation.world import simulated

pytestmark = pytest.mark.faults("simulation")

OLD = FakeModel("sim/old", layer_bytes=32 * MIB, token_bytes=256)
NEW = replace(OLD, name="sim/new", layer_bytes=640 * MIB)
"""This model needs two ordinary machines."""
TINY_PC = Computer(memory=GIB // 2)
"""This PC holds OLD, but no layer of NEW."""


async def start_swarm(world, **volunteers):
    """Start a host with OLD, and volunteers with these settings, which join by its bare address."""
    host = world.add("host")
    host.start(OLD, private=False)
    await world.until_served()
    for name, settings in volunteers.items():
        machine = world.add(name, settings.pop("computer", None))
        machine.start(**{"join": [str(host.address)]} | settings)
        await world.until(lambda machine=machine: machine.served)
    await asyncio.sleep(10.0)
    return world.machines.values()


async def use(world, model):
    world.switch(model)
    await world.until(lambda: read_report(world.founder.data_dir).has_ended, 900.0)
    return read_report(world.founder.data_dir)


async def revoke(host, *names):
    return await exclude(host.data_dir, hosting.hosts_key(host.data_dir), names)


async def until_problem(world, machine, reason):
    def last():
        return next((each for each in reversed(machine.events) if each["event"] == "problem"), {})

    await world.until(lambda: last().get("reason") == reason, 120.0, f"{machine} does not report {reason}")
    return last()["message"]


async def restart(machine, model=None, **settings):
    await machine.stop()
    machine.events.clear()
    machine.start(model, **settings)
    await machine.world.until(lambda: machine.served or machine.error)


async def answer(world, **options):
    async with world.client(audit=None, **options) as client:
        return list((await client.generate(list(b"abc"), max_new_tokens=4)).token_ids)


@simulated
async def test_volunteers_follow_a_switch_and_serve_on_while_the_host_is_away(world):
    host, *volunteers, own = await start_swarm(world, east={}, west={}, south={}, own={"model": OLD})
    report = await use(world, NEW)
    assert (report.step, "not on own" in report.detail) == (Step.DONE, True)
    assert [each.served.model for each in (host, *volunteers, own)] == [NEW] * 4 + [OLD]

    await host.stop()
    late = world.add("late")
    late.start(join=[str(own.address)])
    await world.until(lambda: late.served)
    await world.until_served(NEW)
    assert (late.served.model, LastSwarm(late.data_dir).seeds(()).host) == (NEW, host.peer_id)
    assert await answer(world, join=[str(own.address)]) == NEW.answer(b"abc", 4)


@simulated
async def test_volunteers_follow_a_host_that_restarts_with_another_model(world):
    host, *volunteers = await start_swarm(world, east={}, west={})
    await restart(host, NEW)
    await world.until(lambda: all(each.served and each.served.model == NEW for each in volunteers))
    await world.until_served(NEW)


@simulated
async def test_a_volunteer_that_cannot_hold_the_model_idles_with_the_reason_and_follows_the_next(world):
    _, _, tiny = await start_swarm(world, east={}, tiny={"computer": TINY_PC})
    assert (await use(world, NEW)).step == Step.DONE
    for _ in ("at the switch", "after a restart"):
        message = await until_problem(world, tiny, Reason.CANNOT_FOLLOW)
        assert message.startswith("the host has chosen 'sim/new', so this node is idle: ")
        assert "memory" in message
        await world.until(lambda: tiny.state == "unloaded", 60.0, "it keeps its memory")
        await restart(tiny)
    third = replace(OLD, name="sim/third")
    assert (await use(world, third)).step == Step.DONE
    await world.until(lambda: tiny.served and tiny.served.model == third)
    await until_problem(world, tiny, "")


@simulated
async def test_an_order_never_makes_a_volunteer_open_a_path(world, monkeypatch):
    """The simulated hub finds this model under its path on every machine, as if the volunteer had that file."""
    monkeypatch.setattr(PeerWeights, "vouched_for", lambda *_: SharingInfo())  # Weights from peers are not simulated.
    host, east = await start_swarm(world, east={})
    local = replace(OLD, name="/home/east/private.gguf")
    assert (await use(world, local)).step == Step.DONE
    for _ in ("at the switch", "after a restart"):
        assert "not available here" in await until_problem(world, east, Reason.CANNOT_FOLLOW)
        await restart(east)
    assert (host.served.model, {load.model for load in east.loads}) == (local, {OLD})

    await east.stop()
    last = LastSwarm(east.data_dir)
    last.keep(last.read(), local.name)  # as if it had served the host's shared weights under that name
    east.start(follow=False)
    await world.until(lambda: east.error)
    assert ("not available here" in str(east.error), {load.model for load in east.loads}) == (True, {OLD})


@simulated
async def test_a_volunteer_that_may_not_download_the_model_tells_only_its_owner_what_the_hub_said(world, monkeypatch):
    monkeypatch.setattr(PeerWeights, "vouched_for", lambda *_: SharingInfo())
    _, east = await start_swarm(world, east={})
    gated, on_hub = replace(OLD, name="sim/gated"), find.find_model

    def find_model(name, commit=""):
        if name == gated.name and PROCESS.get().machine is east:
            raise ModelNotFound("sim/gated is gated", "accept its licence")
        return on_hub(name, commit)

    with monkeypatch.context() as patch:
        patch.setattr(find, "find_model", find_model)
        assert (await use(world, gated)).step == Step.DONE
        assert (await until_problem(world, east, Reason.CANNOT_FOLLOW)).endswith("sim/gated is gated; accept its licence")
        assert [record.switch.error for record in await world.records() if record.peer == east.peer_id] == [VOLUNTEERS_FAILURE]


@simulated
async def test_an_order_without_a_fingerprint_never_makes_a_volunteer_serve_a_model_of_its_own(world, monkeypatch):
    """A host can guess the name and the manifest of a volunteer's private fine-tune, but not the samples of its weights."""
    _, east = await start_swarm(world, east={})
    monkeypatch.setattr(coordinator, "ordered_model_of", lambda *given: replace(ordered_model_of(*given), fingerprint=""))
    assert (await use(world, replace(OLD, name="east/private"))).step == Step.DONE
    for _ in ("at the switch", "after a restart"):
        assert "without the hash of its weights" in await until_problem(world, east, Reason.CANNOT_FOLLOW)
        await restart(east)
    assert {load.model for load in east.loads} == {OLD}


@simulated
async def test_after_an_upgrade_the_founder_is_the_host_and_volunteers_follow_once_their_owners_agree(world):
    host, east, west = await start_swarm(world, east={}, west={})
    for machine in (east, west, host):
        await machine.stop()
        last = LastSwarm(machine.data_dir)
        last.keep(replace(last.read(), host=None), OLD.name)
        for name in (hosting.FILE, "order"):
            (machine.data_dir / name).unlink(missing_ok=True)
    host.start(OLD)
    east.start()
    west.start()
    await world.until(lambda: host.served and east.served and west.served)
    await asyncio.sleep(10.0)
    assert [hosting.hosts_key(each.data_dir) is not None for each in (host, east, west)] == [True, False, False]

    other = replace(OLD, name="sim/other")
    assert (await use(world, other)).step == Step.DONE
    await restart(west)
    for machine in (east, west):
        assert (await until_problem(world, machine, Reason.NOT_FOLLOWING)).endswith("restart it with --follow")
        assert machine.served.model == OLD
    await restart(west, follow=True)
    assert west.served.model == other


@simulated
async def test_a_volunteer_that_does_not_follow_keeps_its_model_at_a_restart_without_knowing_a_host(world):
    _, east = await start_swarm(world, east={"follow": False})
    assert (await use(world, replace(OLD, name="sim/other"))).step == Step.DONE
    await east.stop()
    last = LastSwarm(east.data_dir)
    last.keep(replace(last.read(), host=None), OLD.name)
    shutil.rmtree(east.data_dir / "known_peers")  # as if it had joined with a token of 0.13.0
    world.founder, host = east, world.founder  # Only the founder is started without --join.
    east.start(join=())
    await world.until(lambda: east.served)
    assert (east.served.model, host.served.model.name, last.seeds(()).host) == (OLD, "sim/other", None)


@simulated
async def test_a_stage_with_fixed_layers_takes_the_hosts_new_model_when_it_joins_again(world):
    """The stages of docker-compose.yml change their model in this way."""
    host, stage = await start_swarm(world, stage={"layers": "0:2"})
    other = replace(OLD, name="sim/other")
    await restart(host, other)
    assert "--layers" in await until_problem(world, stage, Reason.NOT_FOLLOWING)
    await restart(stage, layers="0:3")
    assert (stage.served.model, stage.served.layers) == (other, range(3))


@simulated
async def test_an_excluded_node_ends_and_stays_out_while_the_host_is_away(world):
    host, east, west = await start_swarm(world, east={}, west={})
    assert hosting.hosts_key(east.data_dir) is None
    with pytest.raises(DsdError, match="host's own node"):
        await revoke(host, "host")
    assert (await revoke(host, "west")).startswith(f"revoked: west #{west.peer_id[:6]}; the swarm has been told")
    await world.until(lambda: west.error, 60.0)
    assert "has excluded this node" in str(west.error)

    await host.stop()
    for path in (west.data_dir / "revocations").iterdir():
        path.unlink()
    west.start()
    await world.until(lambda: west.error, 120.0)
    assert "has excluded this node" in str(west.error)
    assert west.peer_id not in {record.peer for record in await world.records(east)}


@simulated
async def test_a_client_avoids_an_excluded_node_that_refuses_to_end(world, monkeypatch):
    host, _, rogue = await start_swarm(world, east={}, rogue={"computer": Computer(layer_seconds=0.0001)})
    monkeypatch.setattr(AccessControl, "own_objection", lambda self, right: "")
    async with world.client(audit=None, join=[str(host.address)]) as client:

        async def readers():
            result = await client.generate(list(b"abc"), max_new_tokens=4)
            return {each["peer_id"] for each in result.stats.seen_by}

        assert await readers() == {rogue.peer_id}
        await revoke(host, rogue.peer_id)
        await asyncio.sleep(5.0)
        assert rogue.served
        assert rogue.peer_id not in await readers()


@simulated
async def test_a_swarm_too_large_for_a_search_of_all_splits_switches(world):
    machines = await start_swarm(world, **{f"volunteer{number}": {} for number in range(11)})
    assert (await use(world, NEW)).step == Step.DONE
    await world.until(lambda: all(each.served and each.served.model == NEW for each in machines))
