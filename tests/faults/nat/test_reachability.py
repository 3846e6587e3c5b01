"""How `dsd-node start --join TOKEN` becomes reachable from behind a real NAT."""

import signal

from tests.faults.nat.programs import wait_until

MODEL = ("--model", "dsd-embedded")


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
