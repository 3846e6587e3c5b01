"""Two stages in different homes, on uplinks of 20 Mbit/s with 25 ms of delay and 0.1 % loss."""

import subprocess
from collections import Counter
from contextlib import closing
from dataclasses import dataclass, replace

import pytest

from dsd_node.uplink.striped_link import CONNECTIONS
from testbed.emulation.internet import HOME_UPLINK, Internet, Nat, unavailable
from tests.faults.nat.programs import MODEL, Program, Programs, wait_until

LONG_PROMPT = [5 + index % 300 for index in range(1000)]
"""The prompt makes 1 MB of hidden states."""
PORT, TOKENS = 4100, 24
UNCOMPRESSED = (*MODEL, "--activations", "fp32")


@pytest.fixture
def internet():
    if reason := unavailable():
        pytest.skip(reason)
    with Internet(HOME_UPLINK) as internet:
        yield internet


@dataclass
class Homes:
    first: Program
    last: Program
    clients: list[Program]
    expected: list[int]
    """The undisturbed completion of the long prompt."""


def start_stages(internet, programs):
    hosts = internet.host(), internet.host()
    seed = programs.node(hosts[1], "--listen", f"{hosts[1].ip}:{PORT}", *UNCOMPRESSED, "--layers", "4:8")
    joining = ("--listen", f"{hosts[0].ip}:{PORT}", "--join", seed.ready["join"])
    stage = programs.node(hosts[0], *joining, *UNCOMPRESSED, "--layers", "0:4")
    assert stage.ready
    return stage, seed


@pytest.fixture(scope="module")
def running_homes(tmp_path_factory):
    if reason := unavailable():
        pytest.skip(reason)
    with Internet(HOME_UPLINK) as internet, closing(Programs(tmp_path_factory.mktemp("homes"))) as programs:
        first, last = start_stages(internet, programs)
        clients = [programs.client(internet.host(), last.ready["join"]) for _ in range(2)]
        yield Homes(first, last, clients, clients[0].complete(TOKENS, LONG_PROMPT)["tokens"])


@pytest.fixture
def homes(running_homes):
    yield running_homes
    running_homes.first.host.set_uplink(HOME_UPLINK)


def run(program, *command):
    return subprocess.run(program.host.command(*command), capture_output=True, text=True, check=True).stdout


def sent_bytes(program, target):
    """Return what each of the program's connections to the host `target` has sent, by its local port."""
    lines = run(program, "ss", "-HtniO", "state", "established", "dst", target).splitlines()
    sent = {line.split()[2].rpartition(":")[2]: line.partition("bytes_sent:")[2].partition(" ")[0] for line in lines}
    return Counter({port: int(nbytes or 0) for port, nbytes in sent.items()})


def busy_ports(program, target, least_bytes):
    """Return the local ports of the program's connections to the host `target` that have sent at least so many bytes."""
    return [port for port, nbytes in sent_bytes(program, target).items() if nbytes >= least_bytes]


def test_a_prompt_uses_all_connections_and_never_fills_the_routers_queue(homes):
    # Only the prompt's bytes count: another connection may have carried a measurement of the bandwidth.
    before, sent_before = homes.first.host.traffic, sent_bytes(homes.first, homes.last.host.ip)
    assert homes.clients[0].complete(TOKENS, LONG_PROMPT)["tokens"] == homes.expected
    after, sent = homes.first.host.traffic, sent_bytes(homes.first, homes.last.host.ip) - sent_before
    print(sorted(sent.values()))
    assert sum(nbytes >= 50_000 for nbytes in sent.values()) == CONNECTIONS
    assert after.sent_bytes - before.sent_bytes > 1_000_000
    assert after.dropped_packets == before.dropped_packets


@pytest.mark.parametrize("change", [{"mbit": 2}, {"loss_percent": 3}], ids=["2 Mbit/s", "3 % loss"])
def test_a_link_that_degrades_in_mid_answer_only_costs_speed(homes, change):
    decoding, prefilling = homes.clients
    decoding.begin(TOKENS, LONG_PROMPT)
    homes.first.host.set_uplink(replace(HOME_UPLINK, **change))
    lost = homes.first.host.traffic.lost_packets
    results = prefilling.complete(TOKENS, LONG_PROMPT), decoding.finish()
    print([{key: result[key] for key in ("seconds", "stall", "reroutes")} for result in results])
    assert [result["tokens"] for result in results] == [homes.expected] * 2
    assert results[0]["seconds"] > 4 if "mbit" in change else homes.first.host.traffic.lost_packets > lost + 10


@pytest.mark.parametrize("verdict", ["reject with tcp reset", "drop"])
def test_a_connection_that_breaks_in_mid_answer_changes_no_token(homes, verdict):
    decoding, prefilling = homes.clients
    decoding.begin(TOKENS, LONG_PROMPT)
    port = busy_ports(homes.first, homes.last.host.ip, 50_000)[0]
    chain = f"type filter hook output priority filter; tcp sport {port} counter {verdict};"
    run(homes.first, "nft", f"table inet fault {{ chain output {{ {chain} }}; }}")
    try:
        results = prefilling.complete(TOKENS, LONG_PROMPT), decoding.finish()
        assert "counter packets 0 " not in run(homes.first, "nft", "list", "table", "inet", "fault")
    finally:
        run(homes.first, "nft", "delete", "table", "inet", "fault")
    print([{key: result[key] for key in ("seconds", "stall", "reroutes")} for result in results])
    assert [result["tokens"] for result in results] == [homes.expected] * 2


def test_pieces_pass_a_relay_and_its_bandwidth_limit(running_homes, internet, programs):
    relay = programs.relay(internet.host(), "--relay-bandwidth", "8")
    join = ("--join", relay.ready["join"], *UNCOMPRESSED, "--no-port-mapping")
    first = programs.node(internet.host(nat=Nat.SYMMETRIC), *join, "--layers", "0:4")
    last = programs.node(internet.host(nat=Nat.SYMMETRIC), *join, "--layers", "4:8")
    assert first.ready["reachability"] == last.ready["reachability"] == "relayed"
    client = programs.client(internet.host(), relay.ready["join"])
    for _ in range(2):
        result = client.complete(TOKENS, LONG_PROMPT)
        assert (result["tokens"], result["reroutes"]) == (running_homes.expected, 0)
    wait_until(lambda: len(busy_ports(first, relay.host.ip, 50_000)) >= CONNECTIONS, 5)
