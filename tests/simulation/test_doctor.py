"""`dsd doctor` and `dsd status` on clubs of real nodes, each broken in one way. Those with routers are in faults/nat."""

import asyncio
import json
import logging
from contextlib import closing
from dataclasses import replace

import pytest

from dsd_client.cli.commands.status import status
from dsd_core.address import Address
from dsd_core.errors import DsdError
from dsd_core.local_state.home_files import LauncherState, Phase, Setup
from dsd_core.membership.record import Reachability
from dsd_core.network.identity import Identity
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_core.release import RELEASE
from dsd_launcher.clients import _show_machine
from dsd_launcher.doctor.diagnosis import diagnose
from dsd_launcher.doctor.examination import examine
from dsd_launcher.doctor.facts import ExaminedSwarm, SeedFailure
from dsd_launcher.doctor.report import render_report
from dsd_launcher.doctor.subject import of_home
from dsd_launcher.home import Home
from dsd_launcher.output import UserOutput
from dsd_launcher.ports import is_taken
from dsd_launcher.progress import Progress
from dsd_node.commands.invitations import Invitations
from dsd_node.commands.machine_checks import check_gpu
from dsd_node.llama_setup.build_status import fallback_in_use, kernels_in_use
from dsd_node.llama_setup.hardware import gpu_vendors
from dsd_node.membership.gossip import Gossiper
from dsd_node.reachability.port_mapping import router_host
from dsd_node.reachability.system_firewall import check_system_firewall, is_local_network_denied, watch_local_network
from dsd_node.stage.worker_links import WorkerLinks
from testbed.simulation.loop import PROCESS
from testbed.simulation.machine import Computer
from testbed.simulation.model import GIB, SMALL
from testbed.simulation.world import simulated
from tests.node.test_other_protocols import outdate

slow = pytest.mark.faults("simulation")

LAYERS = {"north": "0:3", "east": "3:6", "south": "6:8"}
PUBLIC = Address("203.0.113.1", 4100)
NOTICE_SECONDS = 90
"""The time in which an idle club notices a silent machine."""


class Club:
    """Three homes, each of which the model needs, and a guest."""

    def __init__(self, world):
        self.world = world
        names = [*LAYERS, "guest"]
        self.north, self.east, self.south, self.guest = (
            world.add(name, Computer(place=0.005 * number)) for number, name in enumerate(names, 1)
        )
        for function, result in (
            (is_taken, False),
            (check_gpu, []),
            (gpu_vendors, []),
            (check_system_firewall, []),
            (kernels_in_use, ""),
            (fallback_in_use, ""),
        ):
            world.patches.everywhere(function, lambda *_, result=result, **__: result)
        world.patches.everywhere(router_host, lambda: asyncio.sleep(0))

    async def start(self, **settings):
        self.codes = {}
        for name, layers in LAYERS.items():
            join = {} if name == "north" else {"join": [self.codes[name]]}
            self.world.machines[name].start(**{"model": SMALL, "layers": layers} | join | settings.get(name, {}))
            await asyncio.sleep(8)
            if name == "north":
                self.invitations = Invitations(self.north.data_dir)
                self.codes = {"north": await self.world.join_token()}
                for person in ("east", "south", "guest"):
                    self.codes[person] = self.invitations.issue(person, may_serve=person != "guest").code
        await asyncio.sleep(10)

    def setup_of(self, machine):
        options = {"name": machine.name, "listen": str(machine.address), "api-key": "open-sesame"}
        options |= {"announce": str(machine.config.announce)} if machine.config and machine.config.announce else {}
        return Setup((self.codes[machine.name],), None, machine is self.north, options)

    async def facts(self, machine):
        """Examine a home, whose state the launcher's own code derives from the node's events."""
        home = Home(machine.data_dir.parent)
        state = LauncherState(Phase.USING if machine is self.guest else Phase.STARTING, listen=str(machine.address))
        with closing(UserOutput(home.log_file, verbose=False)) as output:
            progress = Progress(state, output, print)
            for event in machine.events:
                progress.on_node_event(event)
        is_running = machine.process or machine is self.guest
        subject = of_home(home, self.setup_of(machine), state if is_running else None)
        return await self.world.new_process(machine).spawn(examine(subject))

    async def expect(self, examined, machine, cause):
        for each in examined:
            found = diagnose(await self.facts(each))
            first, printed = found[0], "\n".join([f"on {each}:", *(finding.describe() for finding in found)])
            assert (first.machine, cause in first.says, first.level in ("wrong", "warning")) == (machine, True, True), printed

    async def status(self, **options):
        await status([self.codes["guest"]], SMALL.name, self.world.directory / "client", insecure_loopback=False, **options)


@pytest.fixture
async def club(world):
    return Club(world)


@slow
@simulated
async def test_a_healthy_club_gets_no_warning_on_any_machine(club):
    club.north.computer = replace(club.north.computer, gpu="RTX 3090", layer_seconds=0.001)
    await club.start()
    for machine in (club.guest, club.east, club.south, club.north):
        found = diagnose(await club.facts(machine))
        assert [each for each in found if each.level != "ok"] == []
        assert sum(each.subject == "path" for each in found) == 3
    assert {"GPU", "disk", "release", "bottleneck", "layers"} < {each.subject for each in found}
    assert any(each.subject == "GPU" and "RTX 3090" in each.says for each in found)


@slow
@simulated
async def test_a_machine_with_paired_devices_names_their_port(club):
    await club.start()
    facts = await club.facts(club.north)
    facts.state.paired_port = 4280
    [note] = [each for each in diagnose(facts) if each.level != "ok"]
    assert (note.level, "allow TCP port 4280 in the firewall" in note.says) == ("note", True)


@slow
@simulated
async def test_a_machine_without_power_is_named_before_and_after_the_club_notices(club):
    await club.start()
    club.south.kill()
    for _ in range(2):
        await club.expect([club.north, club.guest], "south", "check its power")
        await asyncio.sleep(NOTICE_SECONDS)


@slow
@simulated
async def test_a_frozen_node_is_named(club):
    await club.start()
    club.east.freeze()
    await club.expect([club.north, club.east], "east", "answer")


@slow
@simulated
async def test_a_stopped_machine_is_named(club):
    await club.start()
    await club.east.stop()
    await club.expect([club.north, club.east, club.guest], "east", "stopped")


@slow
@simulated
async def test_a_paused_machine_is_named(club):
    await club.start()
    club.north.pause(at_once=True)
    await asyncio.sleep(20)
    await club.expect([club.north, club.east, club.guest], "north", "`dsd resume`")


@slow
@simulated
async def test_a_home_that_is_offline_blames_its_own_network(club, world):
    await club.start()
    world.network.partition([club.east])
    await asyncio.sleep(NOTICE_SECONDS)
    await club.expect([club.east, club.north], "east", "network")


@slow
@simulated
@pytest.mark.parametrize("has_joined", [False, True])
async def test_a_mac_that_is_denied_the_lan_says_so_itself(club, world, has_joined, capsys):
    def watch_on_a_mac(config, status):
        return watch_local_network(replace(config, lan=config.name == "east"), status, "darwin")

    def deny():
        world.patches.everywhere(is_local_network_denied, lambda: True)
        world.network.partition([club.east])

    world.patches.everywhere(is_local_network_denied, lambda: False)
    world.patches.everywhere(watch_local_network, watch_on_a_mac)
    if not has_joined:
        deny()
    await club.start(east={"model": SMALL if has_joined else None})
    if has_joined:
        deny()
    await asyncio.sleep(NOTICE_SECONDS)
    await club.expect([club.east], "east", "sudo defaults write")
    facts = await club.facts(club.east)
    capsys.readouterr()
    _show_machine(facts.state)
    assert capsys.readouterr().out.count("macOS denies it the local network") == 1


@slow
@simulated
async def test_a_blocked_path_between_two_other_members_is_found(club, world):
    await club.start()
    world.network.reaches = lambda one, other: {one, other} != {club.east, club.south}
    world.network.review()
    await club.expect([club.north, club.south], "east", "south cannot reach it")


@slow
@simulated
async def test_too_little_memory_is_named(club):
    for machine in (club.north, club.east, club.south):
        machine.computer = replace(machine.computer, memory=3 * GIB // 4)
    await club.start(**{name: {"layers": None} for name in LAYERS})
    await asyncio.sleep(30)
    await club.expect([club.north, club.guest], "east and north and south", "too little for sim/small")


@slow
@simulated
async def test_a_slow_download_is_named(club):
    club.south.computer = replace(club.south.computer, download_bytes_per_second=1e6)
    await club.start()
    await club.expect([club.north, club.south], "south", "still loading")


@slow
@simulated
async def test_a_machine_with_another_model_is_named(club):
    await club.start(south={"model": replace(SMALL, name="sim/other")})
    await club.expect([club.north, club.guest], "south", "another model")


@slow
@pytest.mark.parametrize("name", ["south", "guest"])
@simulated
async def test_a_revoked_machine_learns_why_it_is_out(club, world, name):
    await club.start()
    await club.invitations.withdraw([name], shared_code=False)
    await asyncio.sleep(20)
    await club.expect([world.machines[name]], name, f"revoked the invitation of {name}")


@slow
@simulated
async def test_a_guest_whose_only_contact_is_off_names_the_founder(club):
    await club.start()
    club.north.kill()
    await club.expect([club.guest], "the founder", "it is off")


@slow
@pytest.mark.parametrize(("fault", "part"), [({"layer_seconds": 0.2}, "CPU"), ({"uplink_bytes_per_second": 6e4}, "uplink")])
@simulated
async def test_a_machine_that_slows_all_others_is_named(club, fault, part):
    club.east.computer = replace(club.east.computer, **fault)
    await club.start(**{name: {"model": replace(SMALL, hidden_size=8192)} for name in LAYERS})
    await asyncio.sleep(120)
    await club.expect([club.north, club.guest], "east", f"its {part} takes")


@slow
@simulated
async def test_only_a_clubs_nodes_may_link_their_workers_and_a_revoked_one_no_longer(club, world):
    checks = {}
    world.patches.setattr(WorkerLinks, "enable", lambda links, _, check: checks.update({PROCESS.get().machine: (links, check)}))
    await club.start()
    (_, is_member), south = checks[club.north], checks[club.south][0]._own_id
    assert (is_member(south), is_member(Identity.ephemeral().peer_id)) == (True, False)
    await club.invitations.withdraw(["south"], shared_code=False)
    await asyncio.sleep(2)
    assert not is_member(south)


@slow
@simulated
async def test_a_missing_link_between_workers_is_named_by_the_doctor_and_the_status(club, world, capsys):
    advice = "allow TCP port 4110"
    world.patches.setattr(WorkerLinks, "problem", property(lambda _: advice if PROCESS.get().machine is club.east else ""))
    await club.start()
    await asyncio.sleep(10)
    await club.expect([club.north, club.east, club.guest], "east", advice)
    capsys.readouterr()
    await club.status(as_json=False, summary=True)
    assert f"east: {advice}" in capsys.readouterr().out


@slow
@simulated
async def test_an_old_release_is_named_by_the_doctor_the_status_and_the_log(club, world, capsys, caplog):
    def record_of_release(*given):
        return replace(record(*given), release="0.9.0" if PROCESS.get().machine is club.east else RELEASE)

    record = Gossiper._record
    world.patches.setattr(Gossiper, "_record", record_of_release)
    with caplog.at_level(logging.INFO):
        await club.start()
    assert "is in the swarm: east, DSD 0.9.0" in caplog.text
    await club.expect([club.north, club.guest], "east", f"it runs DSD 0.9.0, not {RELEASE}; upgrade")
    await club.expect([club.east], "east", f"it runs DSD 0.9.0, not {RELEASE}; restart it")
    capsys.readouterr()
    await club.status(as_json=True)
    assert [peer["release"] for peer in json.loads(capsys.readouterr().out)["peers"]] == [RELEASE, "0.9.0", RELEASE]


@slow
@simulated
async def test_a_machine_of_another_protocol_is_named_first_by_every_doctor(club, world):
    await club.start()
    await club.east.stop()
    outdate(world, club.east)
    club.east.start()
    await asyncio.sleep(60)
    await club.expect([club.north, club.guest], "east", "it runs DSD 0.7.0, which is too old for this machine; upgrade")


@slow
@simulated
async def test_a_founder_whose_members_all_vanish_doubts_its_address_until_one_returns(club, world):
    def first_note():
        return Invitations(club.north.data_dir).issue("west", may_serve=False).notes[0]

    world.network.machines[PUBLIC.host] = club.north
    await club.start(north={"announce": PUBLIC})
    assert first_note().endswith("--announce a dynamic DNS name")
    del world.network.machines[PUBLIC.host]
    world.network.partition([club.north])
    await asyncio.sleep(NOTICE_SECONDS)
    for _ in range(2):  # A restart forgets the departures, but not the doubt.
        await club.expect([club.north], "north", f"{PUBLIC} may be out of date")
        assert first_note().startswith("this code may not work")
        club.north.kill()
        club.north.start(SMALL)
        await asyncio.sleep(30)
    world.network.machines[PUBLIC.host] = club.north
    world.network.heal()
    await world.until(lambda: first_note().startswith("invitations stop"))


@simulated
async def test_the_report_has_no_secret_and_no_public_address(club, world):
    world.network.machines[PUBLIC.host] = club.north
    await club.start(north={"announce": PUBLIC})
    facts = await club.facts(club.north)
    facts.state.detail += f", but {club.codes['east']} at [2001:db8::7]:4100"  # An error may quote anything.
    report = render_report(club.setup_of(club.north), facts, diagnose(facts))
    secrets = [code[-20:] for code in club.codes.values()] + [LastSwarm(club.north.data_dir).read().secret.hex()]
    assert [each for each in (*secrets, "open-sesame", PUBLIC.host, "2001:db8") if each in report] == []
    assert [each for each in ("south: DSD", "--announce=public-host-", "--api-key=(set)") if each not in report] == []


@simulated
async def test_the_status_leads_with_a_verdict_and_has_one_line_for_each_machine(club, capsys):
    await club.start()
    capsys.readouterr()
    await club.status(as_json=False, summary=True)
    verdict, table, notes = capsys.readouterr().out.split("\n\n")
    assert verdict.startswith("ready: sim/small runs on north -> east -> south")
    assert [row.split()[:3] for row in table.splitlines()[1:]] == [[name, RELEASE, LAYERS[name]] for name in LAYERS]
    assert "no replica: north" in notes

    await club.south.stop()
    with pytest.raises(DsdError):
        await club.status(as_json=False, summary=True)
    verdict, table, *_ = capsys.readouterr().out.split("\n\n")
    assert verdict.startswith("not ready: south (layers 6:8) was paused or stopped")
    assert ["stopped" in row for row in table.splitlines()[1:]] == [False, False, True]


@slow
@simulated
async def test_the_status_shows_that_a_paused_machine_has_stopped_answering(club, capsys):
    await club.start()
    club.south.pause(at_once=True)
    await asyncio.sleep(15)
    club.south.kill()
    await asyncio.sleep(30)
    capsys.readouterr()
    with pytest.raises(DsdError):
        await club.status(as_json=False, summary=True)
    [row] = (line for line in capsys.readouterr().out.splitlines() if line.startswith("south  "))
    assert "stopped answering" in row


@slow
@simulated
async def test_another_homes_lan_address_is_not_blamed_when_the_way_in_is_lost(club):
    await club.start()
    failures = [SeedFailure(address, None, DsdError("no answer")) for address in (Address("192.168.1.2", 4100), PUBLIC)]
    facts = replace(await club.facts(club.guest), swarm=ExaminedSwarm(seed_failures=failures))
    assert [each.machine for each in diagnose(facts) if each.subject == "machine"] == [f"the node at {PUBLIC}"]


@slow
@simulated
async def test_a_member_that_has_lost_its_relay_is_not_asked_for_memory(club, world):
    world.network.machines[PUBLIC.host] = club.north
    await club.start(north={"announce": PUBLIC})
    world.network.partition([club.east])
    facts = await club.facts(club.east)
    assert "memory" in [each.subject for each in diagnose(facts)]
    relayed = {"reachability": Reachability.RELAYED, "relays": (Address(PUBLIC.host, 5100),)}  # The simulation has no NAT.
    members = [
        each if each.record.peer == club.north.peer_id else replace(each, record=replace(each.record, **relayed))
        for each in facts.swarm.members
    ]
    found = diagnose(replace(facts, swarm=replace(facts.swarm, members=members)))
    assert {each.subject: each.machine for each in found if each.level == "wrong"} == {"relay": "north", "layers": "north"}
