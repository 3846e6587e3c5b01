"""Two machines on Wi-Fi with a direct cable between them, which is pulled and plugged in again."""

import json

from dsd_core.network.joining.join_code import JoinCode
from tests.faults.home.networks import (
    EVERYWHERE,
    SECOND_HALF,
    Link,
    generate,
    internet_fixture,  # noqa: F401
    programs_fixture,  # noqa: F401
)
from tests.faults.nat.programs import wait_until

FIRST_HALF = ("--model", "dsd-embedded:F16", "--layers", "0:4")
EXACT = "--deterministic"
"""Otherwise the prefill after a failover rounds differently, and may change a later token."""
TOKENS = 300
MAX_STALL_SECONDS = 20


def connect(one, other):
    """Join two hosts by a cable, with the addresses that they assign themselves for lack of DHCP."""
    one.configure(f"link add thunderbolt0 type veth peer name thunderbolt0 netns {other.namespace}")
    for number, host in enumerate((one, other), 1):
        host.configure(f"address add 169.254.7.{number}/16 dev thunderbolt0", "link set thunderbolt0 up")


def on_wifi(wifi, internet, number):
    host = wifi.plug(internet.namespace(), "wlan0", f"192.168.1.{number}/24")
    host.configure("route add default via 192.168.1.1")
    return host


def sent_bytes(host):
    links = json.loads(host.run("ip", "-json", "-statistics", "link", "show"))
    return {link["ifname"]: link["stats64"]["tx"]["bytes"] for link in links}


def carrier(client, host):
    """Return the interface through which `host` sends the hidden states of a request."""
    before = sent_bytes(host)
    client.complete(100)
    sent = {name: nbytes - before[name] for name, nbytes in sent_bytes(host).items() if name != "lo"}
    return next((name for name, nbytes in sent.items() if nbytes > 0.8 * sum(sent.values())), None)


def status(programs, host, join):
    return json.loads(programs.run(host, "dsd_client", "status", "--join", join, "--json").stdout)


def links(programs, host, join):
    return [link for peer in status(programs, host, join)["peers"] for link in peer["links"].values()]


def test_hidden_states_take_the_cable_and_an_answer_survives_its_loss(internet, programs):
    wifi = Link(internet)
    a, b = on_wifi(wifi, internet, 2), on_wifi(wifi, internet, 3)
    connect(a, b)
    first = programs.node(a, *FIRST_HALF, *EVERYWHERE, EXACT)
    join = first.ready["join"]
    assert programs.node(b, "--join", join, *SECOND_HALF, EXACT).ready["address"] == "192.168.1.3:4100"
    client = programs.client(a, join)
    expected = client.complete(TOKENS)["tokens"]
    assert carrier(client, a) == "thunderbolt0"
    assert links(programs, a, join) == [{"kind": "Thunderbolt", "megabits": 10_000}] * 2

    def survives(fault):
        client.begin(TOKENS)
        fault()
        result = client.finish()
        assert (result["tokens"], result["reroutes"] > 0) == (expected, True)
        assert result["stall"] < MAX_STALL_SECONDS
        assert carrier(client, a) == "wlan0"
        print(f"stalled for {result['stall']:.1f} s")

    survives(lambda: b.configure("link set thunderbolt0 down"))
    assert [link["kind"] for link in links(programs, a, join)] == ["Wi-Fi"] * 2
    b.configure("link set thunderbolt0 up")
    wait_until(lambda: carrier(client, a) == "thunderbolt0")
    survives(lambda: b.filter('oifname "thunderbolt0" drop'))  # Neither end loses its carrier.
    assert "does not answer" not in first.log


def test_a_machine_with_nothing_but_a_cable_finds_the_swarm_of_a_join_code(internet, programs):
    a, b, code = on_wifi(Link(internet), internet, 2), internet.namespace(), JoinCode.generate().encode()
    assert programs.node(a, *FIRST_HALF, "--join", code).ready["address"] == "192.168.1.2:4100"
    connect(a, b)
    assert programs.node(b, "--join", code, *FIRST_HALF[:2], *SECOND_HALF).ready["address"] == "169.254.7.2:4100"
    assert len(generate(programs, a, "--join", code)[1]) == 2
