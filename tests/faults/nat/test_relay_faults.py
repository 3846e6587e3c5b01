"""Requests through three nodes in two homes, while relays fail and a laptop sleeps or moves."""

import re
import signal
import threading
import time
from dataclasses import dataclass

import pytest

from tests.faults.nat.network import NAT_TIMEOUT_SECONDS
from tests.faults.nat.programs import MODEL, PROMPT, Program, wait_until
from tests.scale import count

TOKENS, SHORT_TOKENS = 250, 40
KILL_SECONDS = 10
MAX_STALL_SECONDS = 30
"""Half of the client's timeout."""


@dataclass
class Swarm:
    relays: list[Program]
    nodes: list[Program]
    client: Program

    def relay_in_use(self):
        """Return the relay that forwards the most bytes while a request runs."""
        before = [forwarded_bytes(relay) for relay in self.relays]
        time.sleep(0.2)
        return max(zip(self.relays, before, strict=True), key=lambda each: forwarded_bytes(each[0]) - each[1])[0]

    def is_registered(self):
        return all(metric(relay, "dsd_node_relay_nodes") == len(self.nodes) for relay in self.relays)


def metric(relay, name):
    page = relay.host.run("bash", "-c", r"exec 3<>/dev/tcp/127.0.0.1/9100; printf 'GET /metrics HTTP/1.0\r\n\r\n' >&3; cat <&3")
    return float(re.search(rf"(?m)^{name} (\S+)", page)[1])


def forwarded_bytes(relay):
    return metric(relay, "dsd_node_relay_bytes_total")


def start_swarm(internet, programs, relays=2, patience=60):
    """Start a pipeline whose every hop crosses a NAT. No layer has a replica, so only the paths can fail over."""
    homes = internet.home(), internet.home(symmetric=True)
    started = [programs.relay(internet.public_host(), "--metrics", "127.0.0.1:9100")]
    join = ("--join", started[0].ready["join"])
    started += [programs.relay(internet.public_host(), "--metrics", "127.0.0.1:9100", *join) for _ in range(relays - 1)]
    assert started[-1].ready
    spans = zip((homes[0], homes[1], homes[0]), ("0:3", "3:5", "5:8"), strict=True)
    nodes = [programs.node(home.host(), *join, *MODEL, "--layers", layers) for home, layers in spans]
    assert [node.ready["reachability"] for node in nodes] == ["relayed"] * 3
    swarm = Swarm(started, nodes, programs.client(internet.home().host(), join[1], patience))
    wait_until(swarm.is_registered)
    return swarm


def assert_survives(swarm, fault):
    """Inject `fault` during a completion, which must then equal an undisturbed one."""
    expected = swarm.client.complete(TOKENS)["tokens"]
    swarm.client.begin(TOKENS)
    fault()
    result = swarm.client.finish()
    print(f"{result['reroutes']} reroutes, longest stall {result['stall']:.1f} s")
    assert result["tokens"] == expected
    assert result["reroutes"], "the fault hit nothing"
    return result


def test_no_request_is_lost_while_the_relay_in_use_is_killed_every_10_s(internet, programs):
    swarm = start_swarm(internet, programs)
    prompts = [[*PROMPT, 50 + index] for index in range(5)]
    expected = [swarm.client.complete(SHORT_TOKENS, prompt)["tokens"] for prompt in prompts]
    kills, done = [], threading.Event()

    def kill_relays():
        due = time.monotonic()
        while not done.wait(max(0, due - time.monotonic())):
            due += KILL_SECONDS
            relay = swarm.relay_in_use()
            relay.end()
            kills.append(relay)
            relay.restart()
            assert relay.ready

    killer = threading.Thread(target=kill_relays)
    killer.start()
    try:
        results = [swarm.client.complete(SHORT_TOKENS, prompts[index % 5]) for index in range(count(20, 100))]
    finally:
        done.set()
        killer.join()
    reroutes, stall = sum(result["reroutes"] for result in results), max(result["stall"] for result in results)
    print(f"{len(results)} requests, {len(kills)} kills, {reroutes} reroutes, longest stall {stall:.1f} s")
    assert [result["tokens"] for result in results] == expected * (len(results) // 5)
    assert reroutes >= len(kills) / 2 > 0


RELAY_FAULTS = {
    "freezes": lambda relay: relay.process.send_signal(signal.SIGSTOP),
    "drops all but small packets": lambda relay: relay.host.filter("meta length > 200 drop"),
    "trickles": lambda relay: relay.host.run(*["tc", "qdisc", "add", "dev", "wan", "root"], *TRICKLE),
}
TRICKLE = ("tbf", "rate", "2kbit", "burst", "1600", "latency", "60s")


@pytest.mark.parametrize("fault", RELAY_FAULTS)
def test_a_request_moves_to_the_other_relay_if_one(internet, programs, fault):
    swarm = start_swarm(internet, programs)
    result = assert_survives(swarm, lambda: RELAY_FAULTS[fault](swarm.relay_in_use()))
    assert result["stall"] < MAX_STALL_SECONDS + 15 * ("drops" in fault)  # Pings pass, so only the nodes' checks notice.


def test_a_long_prefill_passes_a_slow_relay(internet, programs):
    token = programs.relay(internet.public_host(), "--relay-bandwidth", "1").ready["join"]
    nodes = [programs.node(internet.home().host(), "--join", token, *MODEL, "--layers", span) for span in ("0:4", "4:8")]
    assert all(node.ready for node in nodes)
    result = programs.client(internet.public_host(), token).complete(2, [5 + index % 300 for index in range(3000)])
    assert result["reroutes"] == 0
    assert result["seconds"] > 20, "3 MB of hidden states at 1 Mbit/s"


def test_a_request_outlasts_a_restart_of_the_only_relay(internet, programs):
    swarm = start_swarm(internet, programs, relays=1)

    def restart():
        swarm.relays[0].end()
        swarm.relays[0].restart()

    assert assert_survives(swarm, restart)["stall"] < MAX_STALL_SECONDS


def test_without_any_relay_a_request_fails_in_time_and_says_why(internet, programs):
    swarm = start_swarm(internet, programs, relays=1, patience=10)
    swarm.client.begin(TOKENS)
    swarm.relays[0].end()
    began_at = time.monotonic()
    assert swarm.relays[0].ready["address"] in swarm.client.next_message()["error"]
    assert time.monotonic() - began_at < 20
    wait_until(lambda: all("unreachable until it finds a relay" in node.log for node in swarm.nodes))
    wait_until(lambda: "not serving" in programs.run(swarm.nodes[0].host, "dsd_node", "health").stderr)


def test_idle_connections_outlast_the_nat_timeout(internet, programs):
    swarm = start_swarm(internet, programs, relays=1)
    expected = swarm.client.complete(16)["tokens"]

    def connections():
        listed = swarm.client.host.run("ss", "--no-header", "--tcp", "--numeric", "state", "established")
        return {tuple(line.split()[2:]) for line in listed.splitlines()}

    before = connections()
    time.sleep(1.5 * NAT_TIMEOUT_SECONDS)
    result = swarm.client.complete(16)
    assert (result["tokens"], result["reroutes"]) == (expected, 0)
    assert len(before) > len(swarm.nodes)
    assert connections() == before
    assert not any("looking for another relay" in node.log for node in swarm.nodes)


def test_a_request_outlasts_a_sleeping_laptop(internet, programs):
    swarm = start_swarm(internet, programs)
    laptop = swarm.nodes[1]

    def sleep():
        laptop.host.filter("drop")
        laptop.process.send_signal(signal.SIGSTOP)
        time.sleep(NAT_TIMEOUT_SECONDS + 2)
        laptop.host.run("nft", "delete table inet faults")
        laptop.process.send_signal(signal.SIGCONT)

    assert_survives(swarm, sleep)
    assert "the network has changed" in laptop.log


def test_a_request_follows_a_laptop_into_another_network(internet, programs):
    swarm = start_swarm(internet, programs)
    laptop, cafe = swarm.nodes[1], internet.home()
    cafe.host()  # The laptop gets another address than it had at home.

    def move():
        laptop.host.configure("link delete wan")
        time.sleep(2)
        cafe.admit(laptop.host)

    assert assert_survives(swarm, move)["stall"] < MAX_STALL_SECONDS
