"""Nodes and clients that find their swarm by mDNS."""

import json

import pytest

from dsd_core.network.access.control import RETIRED
from dsd_core.network.joining.join_code import JoinCode
from dsd_core.network.seeds import NOT_ON_LAN
from dsd_launcher.home import Home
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
from tests.faults.nat.programs import MODEL, wait_until

DEBUG = ("--verbose",)


def members(programs, host, join):
    status = programs.run(host, "dsd_client", "status", "--join", join, "--json")
    return {peer["peer_id"] for peer in json.loads(status.stdout)["peers"]}


@pytest.mark.parametrize("address", ["192.168.7.{}/24", "2001:db8::{}/64"])
def test_a_join_code_alone_finds_the_swarm_on_the_lan(internet, programs, tmp_path, address):
    lan, code = Link(internet), JoinCode.generate().encode()
    a, b, c = (lan.host(address.format(number)) for number in (2, 3, 4))
    founder = programs.node(a, "--join", code, *FIRST_HALF, *DEBUG)
    second = programs.node(b, "--join", code.lower().replace("-", ""), *SECOND_HALF, *DEBUG)
    route = [founder.ready["address"], second.ready["address"]]
    assert generate(programs, c, "--join", code, *DEBUG)[1] == route
    assert generate(programs, b, "--join", f"{code}@127.0.0.1"), "the first stage must not be sent to 127.0.0.1"
    logs = "".join(path.read_text() for path in tmp_path.glob("*/log")).upper()
    assert "IS ON THIS LAN" in logs
    assert code[:11] not in logs
    assert code.replace("-", "")[:10] not in logs


def test_swarms_on_one_lan_stay_apart(internet, programs):
    lan, ours, theirs = Link(internet), JoinCode.generate().encode(), JoinCode.generate().encode()
    a, b, c, d = (lan.host(f"192.168.7.{number}/24") for number in range(2, 6))
    first, other = programs.node(a, "--join", ours, *MODEL), programs.node(b, "--join", theirs, *MODEL)
    public = [
        programs.node(c, *FIRST_HALF, *EVERYWHERE),
        programs.node(d, "--join=192.168.7.4", *MODEL, *SECOND_HALF, *EVERYWHERE),
    ]
    unnamed_id = programs.node(lan.host("192.168.7.6/24"), *MODEL, *EVERYWHERE).ready["peer_id"]
    ids = [node.ready["peer_id"] for node in (first, other, *public)]
    wait_until(lambda: members(programs, a, "192.168.7.4") == set(ids[2:]))
    assert (members(programs, c, ours), members(programs, c, theirs)) == ({ids[0]}, {ids[1]})
    for stranger in ("192.168.7.3", "192.168.7.4"):
        refused = programs.run(d, "dsd_client", "generate", "--join", f"{ours}@{stranger}", *MODEL, "Hello")
        assert refused.returncode != 0
        assert "does not prove that it has this join code" in refused.stderr
    assert members(programs, a, "192.168.7.6") == {unnamed_id}, "a public node joins nobody whom its owner has not named"


def test_a_client_whose_code_is_retired_is_told_so_by_a_node_on_the_lan(internet, programs, tmp_path):
    lan, founder = Link(internet), ("--data-dir", str(tmp_path / "founder"))
    a, b = lan.host("192.168.7.2/24"), lan.host("192.168.7.3/24")
    code = Home(tmp_path / "home").create_swarm().encode()
    (tmp_path / "home" / "node").rename(tmp_path / "founder")
    assert programs.node(a, "--join", code, *MODEL, *founder).ready
    assert "the swarm has been told" in programs.run(a, "dsd_node", "revoke", "--shared", *founder).stdout
    done = programs.run(b, "dsd_client", "status", "--join", code)
    assert (done.returncode, RETIRED in done.stderr) == (4, True), done.stderr


def test_without_multicast_the_message_says_to_add_the_host(internet, programs):
    lan, code = Link(internet), JoinCode.generate().encode()
    a, b = lan.host("192.168.7.2/24"), lan.host("192.168.7.3/24")
    block_multicast(a)
    block_multicast(b)
    assert programs.node(a, "--join", code, *FIRST_HALF).ready
    for command, *options in (("dsd_client", "status"), ("dsd_node", "start")):
        done = programs.run(b, command, *options, "--join", code)
        assert (done.returncode, NOT_ON_LAN in done.stderr, "Traceback" in done.stderr) == (3, True, False), done.stderr
    assert programs.node(b, "--join", f"{code}@192.168.7.2", *SECOND_HALF).ready
    assert generate(programs, b, "--join", code, "--join", "192.168.7.2")[1] == ["192.168.7.2:4100", "192.168.7.3:4100"]


@pytest.mark.rotating
@pytest.mark.parametrize(
    "order", ["founder first", "founder last", pytest.param("founder killed last", marks=pytest.mark.every_case)]
)
def test_killed_machines_with_new_addresses_find_each_other(internet, programs, order):
    lan, code = Link(internet), JoinCode.generate().encode()
    a, b = lan.host("192.168.7.2/24"), lan.host("192.168.7.3/24")
    founder, second = programs.node(a, "--join", code, *FIRST_HALF), programs.node(b, "--join", code, *SECOND_HALF)
    assert (founder.ready["address"], second.ready["address"]) == ("192.168.7.2:4100", "192.168.7.3:4100")
    tokens, _ = generate(programs, b, "--join", code, user="you")

    def kill_and_move(node, number):
        node.host.configure("address flush dev eth0")  # first, so that no connection is reset
        node.end()
        node.host.configure(f"address add 192.168.7.{number}/24 dev eth0")

    def restart(node):
        node.restart()
        assert node.ready

    kill_and_move(second, 13)
    if order == "founder killed last":  # The other node then holds its stale record, in gossip and in the mDNS cache.
        restart(second)
    kill_and_move(founder, 12)
    for node in {"founder first": (founder, second), "founder last": (second, founder)}.get(order, (founder,)):
        restart(node)
    for join in ((), ("--join", code)):  # The client's saved addresses are stale too.
        assert generate(programs, b, *join, user="you") == (tokens, ["192.168.7.12:4100", "192.168.7.13:4100"])
