"""Founders whose first address is not the one that their peers can dial."""



from dsd_core.network.joining.join_token import JoinToken
from tests.faults.home.networks import (
    EVERYWHERE,
    FIRST_HALF,
    SECOND_HALF,
    Link,
    block_multicast,
    generate,
    internet_fixture,  # noqa: F401
    programs_fixture,  # noqa: F401
)
from tests.faults.nat.programs import MODEL


def addresses_in(token):
    return [str(address) for address, _ in JoinToken.decode(token).seeds]


def tailnet(internet):
    """Return a founder whose fourth interface is Tailscale's, and two hosts in other LANs. A tailnet has no multicast."""
    founder = Link(internet).host("192.168.1.2/24")
    Link(internet).plug(founder, "eth1", "10.1.0.2/24")
    Link(internet).plug(founder, "eth2", "10.2.0.2/24")
    hosts = [founder, Link(internet).host("192.168.2.2/24"), Link(internet).host("192.168.3.2/24")]
    tailscale = Link(internet)
    for number, host in enumerate(hosts, 1):
        block_multicast(tailscale.plug(host, "tailscale0", f"100.64.0.{number}/10"))
    return hosts


def test_a_peer_joins_through_the_founders_second_interface(internet, programs):
    lan = Link(internet)
    a, b = Link(internet).host("169.254.77.1/16"), lan.host("192.168.7.3/24")
    Link(internet).plug(a, "eth1", "10.1.0.2/24")
    lan.plug(a, "eth2", "192.168.7.2/24")
    token = programs.node(a, *FIRST_HALF, *EVERYWHERE, "--no-lan").ready["join"]
    assert addresses_in(token) == ["10.1.0.2:4100", "192.168.7.2:4100"]
    second = programs.node(b, "--join", token, *SECOND_HALF)
    assert (second.ready["address"], second.ready["reachability"]) == ("192.168.7.3:4100", "direct")
    assert generate(programs, b, "--join", token)[1][1] == "192.168.7.3:4100"
    assert programs.run(b, "dsd_node", "health", token).returncode == 0


def test_the_default_route_comes_first_also_with_announce(internet, programs):
    host = Link(internet).host("10.1.0.2/24")
    Link(internet).plug(host, "eth1", "192.168.7.2/24")
    Link(internet).plug(host, "eth2", "2001:db8::1/64")
    host.configure("route add default via 192.168.7.1")
    plain = programs.node(host, *MODEL, "--listen", "0.0.0.0:4101", "--no-lan")
    announced = programs.node(host, *MODEL, *EVERYWHERE, "--announce", "203.0.113.11:4100", "--no-lan")
    assert addresses_in(plain.ready["join"]) == ["192.168.7.2:4101", "[2001:db8::1]:4101", "10.1.0.2:4101"]
    assert addresses_in(announced.ready["join"]) == ["203.0.113.11:4100", "192.168.7.2:4100", "[2001:db8::1]:4100"]


def test_a_swarm_forms_and_answers_with_only_ipv6(internet, programs):
    lan = Link(internet)
    a, b, c = (lan.host(f"2001:db8::{number}/64") for number in (1, 2, 3))
    assert programs.node(a, *FIRST_HALF, "--listen", "[::]:4100", "--no-lan").ready["address"] == "[2001:db8::1]:4100"
    assert programs.node(b, "--join", "[2001:db8::1]:4100", *SECOND_HALF).ready["reachability"] == "direct"
    assert generate(programs, c, "--join", "2001:db8::1")[1] == ["[2001:db8::1]:4100", "[2001:db8::2]:4100"]


def test_a_tailscale_address_is_advertised_even_as_the_fourth_interface(internet, programs):
    a, b, c = tailnet(internet)
    token = programs.node(a, *FIRST_HALF, *EVERYWHERE).ready["join"]
    assert addresses_in(token) == ["192.168.1.2:4100", "100.64.0.1:4100", "10.1.0.2:4100"]
    assert programs.node(b, "--join", "100.64.0.1:4100", *SECOND_HALF).ready["address"] == "100.64.0.2:4100"
    tokens, _ = generate(programs, c, "--join", "100.64.0.1", user="you")
    assert generate(programs, c, user="you")[0] == generate(programs, c, "--join", token)[0] == tokens


def test_a_swarm_answers_inside_and_outside_a_router_without_nat_loopback(internet, programs):
    home, outside = internet.home(), internet.public_host()
    a, b = home.host(), home.host()
    home.forward(4100, a)
    home.forward(5100, a)
    token = programs.node(a, *FIRST_HALF, *EVERYWHERE, "--announce", f"{home.router.ip}:4100").ready["join"]
    second = programs.node(b, "--join", f"{a.ip}:4100", *SECOND_HALF)
    assert (second.ready["reachability"], second.ready["relays"]) == ("relayed", [f"{home.router.ip}:5100"]), second.log
    assert generate(programs, outside, "--join", token)[0] == generate(programs, b, "--join", token)[0]


def test_a_node_serves_clients_on_its_lan_if_the_founder_has_no_relay(internet, programs):
    home = internet.home()
    a, b = home.host(), home.host()
    founder = programs.node(a, *FIRST_HALF, *EVERYWHERE, "--announce", f"{home.router.ip}:4100", "--relay", "off")
    assert programs.node(b, "--join", founder.ready["join"], *SECOND_HALF).ready["reachability"] == "untested"
    assert generate(programs, b, "--join", founder.ready["join"])[1][1] == f"{b.ip}:4100"
