"""Runs the recipes of docs/SWARMS.md for two friends, and for homes that cannot forward a port. All homes have one subnet."""

import json
import signal
import subprocess
import sys
from contextlib import ExitStack, closing, suppress
from dataclasses import replace

import psutil
import pytest

from dsd_core.address import Address
from dsd_core.network.joining.join_token import JoinToken
from tests.faults.home.machines import MEMORY_GIB, MODEL, Machine
from tests.faults.nat.network import internet_or_skip
from tests.faults.nat.programs import SECONDS, wait_until
from tests.faults.nat.test_club import REVOCATION_SECONDS, Tutorial, assert_no_warnings, commands_in


@pytest.fixture
def internet(tmp_path):
    with closing(internet_or_skip(tmp_path)) as created:
        yield created


@pytest.fixture
def machine(internet, tmp_path):
    with ExitStack() as stack:

        def create(name, host=None, memory=MEMORY_GIB):
            return stack.enter_context(closing(Machine(host or internet.home().host(), tmp_path / name, memory)))

        yield create


def two_friends(internet, machine):
    """Type the page's first commands. Only east holds the whole model, and no hole can be punched to it."""
    home = internet.home()
    first, east = machine("first", home.host()), machine("east", internet.home(symmetric=True).host(), "0.5")
    first.environment["DSD_LAYERS"], east.environment["DSD_LAYERS"] = "0:2", "0:8"
    for port in (4100, 5100):
        home.forward(port, first.host)
    recipe = Tutorial({"first": first, "east": east}, home.router.ip, commands_in("docs/SWARMS.md", "first$ "))
    founder = recipe.type("first$ dsd up")
    founder.wait_for("^serving: ")
    assert "expels no running node" in recipe.type("first$ dsd revoke --shared")
    code = recipe.type("first$ dsd invite east").split()[-1]
    member = recipe.type("east$ dsd up")
    member.wait_for("^ready: ")
    assert recipe.remaining == []
    return first, east, founder, member, code


def test_a_paused_founder_relays_and_after_a_power_cut_invites_and_revokes(internet, machine, programs):
    first, east, founder, member, code = two_friends(internet, machine)
    guest = programs.client(internet.home().host(), code, timeout=15)
    expected = guest.complete(60)["tokens"]
    assert_no_warnings((first, founder), (east, member))
    node = psutil.Process(first.state["pids"]["node"])
    assert node.children()

    with first.start(*first.program, "pause") as pausing:
        while pausing.poll() is None:
            answer = guest.complete(60)
            assert (answer["tokens"], answer["reroutes"]) == (expected, 0)
    assert (pausing.returncode, first.state["phase"], node.children()) == (0, "paused", [])
    assert guest.complete(60)["tokens"] == expected
    assert_no_warnings((first, founder), (east, member))

    assert (first.state["is_sole_relay"], east.state["is_sole_relay"]) == (True, False)
    founder.kill()
    print(json.dumps({"prompt": [5, 6], "tokens": 4}), file=guest.process.stdin, flush=True)
    assert "was the relay for east; start DSD on first" in guest.next_message()["error"]
    assert "out of date" not in member.output

    first.up("--service").wait_for("^paused: ")
    guest = programs.client(internet.home().host(), first.dsd("invite", "guest").stdout.split()[-1])
    assert len(guest.complete(8)["tokens"]) == 8

    assert "the swarm has been told" in first.dsd("revoke", "east").stdout
    assert member.process.wait(SECONDS) == 2
    assert JoinToken.decode(code).secret is None
    without_invitation = replace(JoinToken.decode(code), invitation=None).encode()
    east.program = [sys.executable, "-m", "dsd_client"]
    refused = east.dsd("generate", "--join", without_invitation, "--model", MODEL, "Hello")
    assert refused.returncode != 0
    assert "this swarm is private" in refused.stderr


def test_a_running_guest_that_is_revoked_after_the_founder_has_paused_is_told_so(internet, machine, programs):
    first, east, founder, member, _ = two_friends(internet, machine)
    guest = machine("guest")
    using = guest.up("--join", code := first.dsd("invite", "guest").stdout.split()[-1])
    using.wait_for("^ready: ")
    assert first.dsd("pause").returncode == first.dsd("resume").returncode == 0
    founder.wait_for("^serving: ", times=2)
    program = programs.client(internet.home().host(), code)
    assert len(program.complete(4)["tokens"]) == 4

    assert "the swarm has been told" in first.dsd("revoke", "guest").stdout
    with suppress(subprocess.TimeoutExpired):
        using.process.wait(REVOCATION_SECONDS / 3)
    assert (using.process.poll(), "does not answer" in using.output) == (4, False), using.output
    assert "the founder has revoked the invitation of guest" in using.output.splitlines()[-1]
    for _ in range(2):
        print(json.dumps({"prompt": [5, 6], "tokens": 4}), file=program.process.stdin, flush=True)
        assert "the founder has revoked the invitation of guest" in program.next_message()["error"]

    assert "the swarm has been told" in first.dsd("revoke", "east").stdout
    assert member.process.wait(SECONDS) == 2
    for name, expelled in (("guest", guest), ("east", east)):
        status = expelled.dsd("status")
        assert (status.returncode, f"has revoked the invitation of {name}" in status.stderr) == (4, True), status.stderr


def test_a_small_server_connects_homes_that_forward_no_port(internet, machine):
    north, east, server = machine("north"), machine("east"), machine("server", internet.public_host())
    with (server.directory / "sitecustomize.py").open("a") as blocked:
        blocked.write("; sys.modules.update(llama_cpp=None)")
    machines = {"north": north, "east": east, "server": server}
    recipe = Tutorial(machines, server.host.ip, commands_in("docs/SWARMS.md", "server$ "))
    founder = recipe.type("north$ dsd up")
    founder.wait_for("^serving: ")
    recipe.type("north$ dsd revoke --shared")
    recipe.type("north$ dsd invite server")
    relay = recipe.type("server$ dsd relay")
    relay.wait_for("^connected: north")
    code = recipe.type("north$ dsd invite east").split()[-1]
    assert JoinToken.decode(code).seeds[0][0] == Address(server.host.ip, 4100)
    member = recipe.type("east$ dsd up")
    member.wait_for("^ready: ")
    assert_no_warnings((north, founder), (east, member))
    assert ("warning" in relay.output.lower(), "--join" in relay.output) == (False, False), relay.output

    relay.process.send_signal(signal.SIGTERM)
    assert relay.process.wait(SECONDS) == 0
    member.wait_for(r"^waiting: server \(a relay\) .* was the relay for north")
    server.up(command="relay").wait_for("^connected: ")
    wait_until(lambda: not east.state["outage"])
    assert "3 + 4 = 7" in recipe.type("east$ dsd chat")
    assert recipe.remaining == []
    assert "that was the only relay" in north.dsd("revoke", "server").stderr


def test_a_vpn_without_multicast_connects_homes_that_forward_no_port(internet, machine):
    north, east, vpn = machine("north"), machine("east"), internet.namespace()
    vpn.run("sysctl", "net.ipv4.ip_forward=1")
    for name, host, ip in (("north", north.host, "100.64.0.1"), ("east", east.host, "100.101.7.9")):
        host.configure(
            f"link add tailscale0 mtu 1280 type veth peer name {name} mtu 1280 netns {vpn.namespace}",
            f"address add {ip}/32 dev tailscale0",
            "link set tailscale0 multicast off up",
        )
        vpn.configure(f"address add 100.64.0.254/32 dev {name}", f"link set {name} up", f"route add {ip} dev {name}")
        host.configure("route add 100.64.0.0/10 via 100.64.0.254 dev tailscale0 onlink")
    recipe = Tutorial({"north": north, "east": east}, "", commands_in("docs/SWARMS.md", "100.64.0.1"))
    founder = recipe.type("north$ dsd up")
    founder.wait_for("^serving: ")
    recipe.type("north$ dsd revoke --shared")
    recipe.type("north$ dsd invite east")
    member = recipe.type("east$ dsd up")
    member.wait_for("^ready: ")
    assert "3 + 4 = 7" in recipe.type("east$ dsd chat")
    assert recipe.remaining == []
    assert_no_warnings((north, founder), (east, member))
