"""How `dsd-node start --join TOKEN` becomes reachable from behind a real NAT."""

import json
import signal

import pytest

from tests.faults.nat.programs import MODEL, wait_until


def test_two_homes_found_a_private_swarm_through_a_relay(internet, programs):
    first_home, second_home = internet.home(), internet.home(symmetric=True)
    relay = programs.relay(internet.public_host(), "--private")
    token = relay.ready["join"]
    first = programs.node(first_home.host(), "--join", token, *MODEL, "--layers", "0:4")
    assert (first.ready["reachability"], first.ready["relays"]) == ("relayed", [relay.ready["address"]])
    second = programs.node(second_home.host(), "--join", first.ready["join"], "--layers", "4:8")
    assert second.ready["reachability"] == "relayed"
    assert "listening on all addresses" in second.log
    assert first.ready["address"] == second.ready["address"], "both homes use the same LAN addresses"

    outside = programs.client(internet.public_host(), token).complete(16)
    at_home = programs.client(first_home.host(), second.ready["join"]).complete(16)
    assert len(outside["tokens"]) == 16
    assert outside["tokens"] == at_home["tokens"]

    status = programs.run(internet.public_host(), "dsd_client", "status", "--join", token, "--json")
    assert [peer["reachability"] for peer in json.loads(status.stdout)["peers"]] == ["relayed", "relayed"]
    doctor = programs.run(second_home.host(), "dsd_node", "doctor", "--join", token)
    assert (doctor.returncode, f"relayed by {relay.ready['address']}" in doctor.stdout) == (0, True), doctor.stdout
    stranger = programs.run(internet.home().host(), "dsd_client", "status", "--join", relay.ready["address"], *MODEL)
    assert "192.168" not in stranger.stdout


def test_a_port_is_mapped_and_the_mapping_removed_on_exit(internet, programs):
    home = internet.home(symmetric=True)
    home.offer_upnp()
    seed = programs.node(internet.public_host(), "--listen", "0.0.0.0:4100", "--layers", "0:4")
    assert seed.ready["reachability"] == "untested"
    node = programs.node(home.host(), "--join", seed.ready["join"])
    assert node.ready["reachability"] == "mapped", node.log
    host, port = node.ready["address"].split(":")
    assert (host, int(port) in home.mapped_ports) == (home.router.ip, True)
    wait_until(lambda: "now reachable directly" in seed.log)
    assert node.ready["address"] in programs.client(internet.home().host(), node.ready["join"]).complete(16)["route"]
    assert node.end(signal.SIGTERM) == 0
    assert home.mapped_ports == set()


def test_a_node_serves_with_no_flag_but_join_and_leaves_the_router_alone_if_asked(internet, programs):
    home = internet.home()
    home.offer_upnp()
    seed = programs.node(internet.public_host(), "--listen", "0.0.0.0:4100", "--layers", "0:4")
    node = programs.node(home.host(), "--join", seed.ready["join"], "--no-port-mapping")
    assert (node.ready["reachability"], node.ready["relays"]) == ("relayed", [f"{seed.host.ip}:5100"])
    assert (home.mapped_ports, "port mapping is off" in node.log) == (set(), True)
    assert node.ready["address"] in programs.client(internet.home().host(), seed.ready["join"]).complete(16)["route"]


@pytest.mark.waits
def test_a_false_mapping_leads_to_a_relay_until_a_direct_path_appears(internet, programs):
    home = internet.home(opens_mapped_ports=False)
    home.offer_upnp()
    relay = programs.relay(internet.public_host())
    node = programs.node(home.host(), "--join", relay.ready["join"], *MODEL)
    assert node.ready["reachability"] == "relayed"
    assert "which the router reported as mapped, is closed" in node.log
    assert home.mapped_ports == set()
    client = programs.client(internet.public_host(), relay.ready["join"])
    relayed = client.complete(16)

    home.forward(4100, node.host)
    print(f"direct after {wait_until(lambda: 'now reachable directly' in node.log):.0f} s")
    wait_until(lambda: client.complete(16)["route"] == [f"{home.router.ip}:4100"])
    relay.end()
    assert client.complete(16)["tokens"] == relayed["tokens"]


def test_an_unreachable_node_or_relay_exits_with_a_remedy(internet, programs):
    seed = programs.relay(internet.public_host(), "--relay", "off")
    node = programs.node(internet.home().host(), "--join", seed.ready["join"], *MODEL)
    relay = programs.relay(internet.home().host(), "--join", seed.ready["join"])
    for program, remedy in ((node, "forward TCP port 4100"), (relay, "open that TCP port")):
        assert program.next_line() == ""
        assert program.process.wait() != 0
        last_line = program.log.splitlines()[-1]
        assert "is unreachable" in last_line
        assert remedy in last_line


@pytest.mark.waits
def test_a_node_that_finds_every_relay_full_says_so_and_waits_for_a_slot(internet, programs):
    relay = programs.relay(internet.public_host(), "--relay", "1")
    first = programs.node(internet.home().host(), "--join", relay.ready["join"], *MODEL)
    assert first.ready["reachability"] == "relayed"
    second = programs.node(internet.home().host(), "--join", relay.ready["join"], *MODEL)
    wait_until(lambda: "every working relay of the swarm is full" in second.log)
    first.end(signal.SIGTERM)
    assert second.ready["relays"] == [relay.ready["address"]]


def test_two_nodes_in_one_home_talk_directly(internet, programs):
    home, relay = internet.home(), programs.relay(internet.public_host())
    first = programs.node(home.host(), "--join", relay.ready["join"], *MODEL, "--layers", "0:4")
    second = programs.node(home.host(), "--join", first.ready["address"], "--layers", "4:8")
    assert second.ready["reachability"] == "relayed", "a neighbour's dial-back proves nothing"
    client = programs.client(internet.public_host(), relay.ready["join"])
    client.complete(2)
    prompt, before = [5 + index % 300 for index in range(1000)], home.uploaded_bytes
    client.complete(2, prompt)
    hidden_state_bytes = len(prompt) * 256 * 4
    assert home.uploaded_bytes - before < hidden_state_bytes / 5


def test_a_client_returns_after_its_seed_relay_has_gone(internet, programs):
    first = programs.relay(internet.public_host())
    second = programs.relay(internet.public_host(), "--join", first.ready["join"])
    assert (first.ready["reachability"], second.ready["reachability"]) == ("untested", "direct")
    assert programs.node(internet.home().host(), "--join", first.ready["join"], *MODEL).ready
    host, generate = internet.home().host(), ("dsd_client", "generate", "--max-new-tokens", "8", "Question:")
    before = programs.run(host, *generate, "--join", first.ready["address"], user="you")
    first.end()
    after = programs.run(host, *generate, user="you")
    assert (after.returncode, after.stdout) == (0, before.stdout), after.stderr
