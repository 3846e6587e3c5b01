"""`dsd doctor` in homes behind routers, with the commands that their owners type."""

import json
import subprocess
import sys
from contextlib import ExitStack, closing

import pytest

from tests.faults.home.machines import MEMORY_GIB, MODEL, Machine
from tests.faults.nat.network import UPNP_IP
from tests.faults.nat.programs import wait_until


@pytest.fixture
def add(internet, tmp_path):
    with ExitStack() as stack:

        def add(name):
            home = internet.home()
            machine = stack.enter_context(closing(Machine(home.host(), tmp_path / name, MEMORY_GIB)))
            machine.environment["DSD_DRAFTER"] = "none"
            return home, machine

        yield add


def findings(machine):
    done = machine.dsd("doctor", "--json")
    assert done.stdout, done.stderr
    result = json.loads(done.stdout)
    print(*(" ".join(each.values()) for each in result["findings"]), "", sep="\n")
    assert done.returncode == (0 if result["well"] else 1)
    return result["findings"]


def expect(examined, machine, cause):
    first = findings(examined)[0]
    assert (first["machine"], cause in first["says"], first["level"] in ("wrong", "warning")) == (machine, True, True), first


def found_club(home, north):
    up = north.up(MODEL, "--announce", f"{home.router.ip}:4100")
    up.wait_for("^note: .*dynamic DNS name")
    up.wait_for("^serving: ")
    return up


def invite(north, name):
    return north.dsd("invite", name, "--serve").stdout.split()[-1]


def test_each_port_that_the_founder_has_not_forwarded_is_found(add):
    (home, north), (_, east) = add("north"), add("east")
    found_club(home, north)
    joining = east.up("--join", invite(north, "east"))
    joining.wait_for("^page: ")
    expect(east, "the founder", "its port is not forwarded")
    home.forward(4100, north.host)
    joining.wait_for("^waiting: this node is unreachable")
    wait_until(lambda: "this node is unreachable" in east.state["detail"])  # The doctor reads this file, which lags by 0.2 s.
    expect(east, "north", f"{home.router.ip}:5100 does not forward")


def test_a_healthy_club_gets_no_warning_until_the_founders_address_changes(add):
    (home, north), (_, east) = add("north"), add("east")
    for port in (4100, 5100):
        home.forward(port, north.host)
    founder = found_club(home, north)
    code = invite(north, "east")
    member = east.up("--join", code)
    member.wait_for("^ready: ")
    assert east.dsd("chat", "Mia hides 3 shells.", "--max-new-tokens", "2").returncode == 0
    for machine in (north, east):
        assert {each["level"] for each in findings(machine)} == {"ok", "note"}
        report = (machine.home / "doctor-report.md").read_text()
        assert [each for each in (code[-20:], founder.code, "Mia hides", home.router.ip) if each in report] == []
    with north.start(sys.executable, "-m", "dsd_node", "doctor", "--model", MODEL, stdout=subprocess.PIPE) as node_doctor:
        assert ("east and north reach each other" in node_doctor.stdout.read(), node_doctor.wait()) == (True, 0)
    print(status := east.dsd("status").stdout)
    assert (status.startswith("ready: "), "losing north would end the swarm" in status) == (True, True)
    assert "warning" not in founder.output + member.output

    home.router.configure("address flush dev wan", "address add 203.0.113.99/24 dev wan")
    home.router.configure("link set wan address 02:00:00:00:00:99")  # Its neighbours' ARP caches would keep the old one alive.
    founder.wait_for("^warning: .* may be out of date")
    assert "this code may not work" in north.dsd("invite", "south").stderr
    expect(north, "north", "may be out of date")
    expect(east, "north", "its address has changed")


@pytest.mark.parametrize(("outer_ip", "cause"), [("100.64.0.7", "behind CGNAT"), (UPNP_IP, f"this home is now at {UPNP_IP}")])
def test_the_router_reveals_that_the_announced_address_is_not_its_own(add, outer_ip, cause):
    home, north = add("north")
    home.router.configure("address flush dev wan", f"address add {outer_ip}/24 dev wan")
    home.offer_upnp(None)
    north.environment.pop("DSD_NO_PORT_MAPPING", None)
    found_club(home, north).wait_for(f"^warning: .*{cause}")
    expect(north, "north", cause)


def test_a_full_disk_an_unused_gpu_and_a_stopped_home_are_found(add):
    _, north = add("north")
    north.home.mkdir(parents=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m,mode=700", "tmpfs", north.home], check=True)
    try:
        up = north.up(MODEL, "--memory", "0.5")
        up.wait_for("^serving: ")
        with pytest.raises(OSError, match="No space"):
            (north.home / "films").write_bytes(bytes(1 << 20))
        expect(north, "north", f"free in {north.home}")
        subprocess.run(["mount", "-o", "remount,size=2g", north.home], check=True)
        north.environment["PATH"] += f":{north.script('nvidia-smi', '').parent}"  # by which DSD recognises that GPU
        expect(north, "north", "the NVIDIA GPU is unused")
        up.kill()
        expect(north, "north", "DSD is stopped")
    finally:
        subprocess.run(["umount", "--lazy", north.home], check=True)


def test_a_guest_and_a_member_blame_only_the_sole_relay_when_it_dies(add):
    (home, north), (easts_home, east), (_, guest) = add("north"), add("east"), add("guest")
    guest.host.filter(f"ip daddr {easts_home.router.ip} drop")  # An idle guest has no punched path on which to hear the news.
    for port in (4100, 5100):
        home.forward(port, north.host)
    founder = north.up(MODEL, "--announce", f"{home.router.ip}:4100")
    founder.wait_for("^note: .*dynamic DNS name")  # Its node has not started yet, so the invitation has to wait.
    ups = east.up("--join", invite(north, "east")), guest.up("--join", north.dsd("invite", "guest").stdout.split()[-1])
    for up in ups:
        up.wait_for("^context: ")
    founder.kill()
    ups[1].wait_for("^waiting: north does not answer .* was the relay for east; start DSD on north")
    ups[0].wait_for("^waiting: north ")
    assert {each["machine"] for each in findings(east) if each["level"] == "wrong"} == {"north"}
    north.up()
    ups[1].wait_for(r"was the relay for east[\s\S]*^ready: ")
