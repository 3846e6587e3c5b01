"""Requests through relayed nodes, while a relay freezes, is slow, restarts or is gone."""

import signal
import time

import pytest

from tests.faults.nat.programs import MODEL, wait_until
from tests.faults.nat.relayed_swarm import MAX_STALL_SECONDS, TOKENS, assert_survives, start_swarm

RELAY_FAULTS = {
    "freezes": lambda relay: relay.process.send_signal(signal.SIGSTOP),
    "drops all but small packets": lambda relay: relay.host.filter("meta length > 200 drop"),
    "trickles": lambda relay: relay.host.run(*["tc", "qdisc", "add", "dev", "wan", "root"], *TRICKLE),
}
TRICKLE = ("tbf", "rate", "2kbit", "burst", "1600", "latency", "60s")


@pytest.mark.parametrize("fault", RELAY_FAULTS)
def test_a_request_moves_to_the_other_relay_when_one_fails(internet, programs, fault):
    swarm = start_swarm(internet, programs)
    result = assert_survives(swarm, lambda: RELAY_FAULTS[fault](swarm.relay_in_use()))
    assert result["stall"] < MAX_STALL_SECONDS + 15 * ("drops" in fault)  # Pings pass, so only the nodes' checks notice.


def test_a_long_prefill_passes_a_slow_relay(internet, programs):
    token = programs.relay(internet.public_host(), "--relay-bandwidth", "1").ready["join"]
    hosts = {span: internet.home(symmetric=True).host() for span in ("0:4", "4:8")}
    nodes = [programs.node(host, "--join", token, *MODEL, "--layers", span) for span, host in hosts.items()]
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


@pytest.mark.wall_time
def test_without_any_relay_a_request_fails_in_time_and_says_why(internet, programs):
    swarm = start_swarm(internet, programs, relays=1, patience=10)
    swarm.client.begin(TOKENS)
    swarm.relays[0].end()
    began_at = time.monotonic()
    assert swarm.relays[0].ready["address"] in swarm.client.next_message()["error"]
    assert time.monotonic() - began_at < 20
    wait_until(lambda: all("unreachable until it finds a relay" in node.log for node in swarm.nodes))
    wait_until(lambda: "not serving" in programs.run(swarm.nodes[0].host, "dsd_node", "health").stderr)
