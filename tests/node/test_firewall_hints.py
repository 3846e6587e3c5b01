"""Recognising a firewall: on another machine by its symptoms, and on this one from what the system says."""

import asyncio
import errno
import socket
from types import SimpleNamespace

import pytest

from dsd_core.address import Address
from dsd_core.tasks import in_background
from dsd_core.waiting import Reason
from dsd_node.membership import blocked_peers
from dsd_node.membership.blocked_peers import BlockedPeers
from dsd_node.node_config import NodeConfig
from dsd_node.node_status import NodeStatus
from dsd_node.reachability import system_firewall
from dsd_node.reachability.system_firewall import PROBE_ROUNDS, check_system_firewall, judge_windows, watch_local_network
from testbed.simulation.world import simulated

PYTHON, PYTHONW = r"C:\Python312\python.exe", r"C:\Python312\pythonw.exe"
HOME, CAFE = {"name": "home", "category": "Private"}, {"name": "café", "category": "Public"}


def rule(program, profile="Private, Public"):
    return {"name": "Python", "profile": profile, "program": program}


@pytest.mark.parametrize(
    ("blocked", "networks", "verdicts"),
    [
        ([rule(PYTHON.lower()), rule(PYTHON.lower())], [HOME], [False]),
        ([rule(PYTHONW, "Any")], [HOME], [False]),
        ([rule(PYTHON, "Public")], [HOME], [True]),
        ([rule(PYTHON, "Public")], [CAFE], [False, None]),
        ([rule(r"C:\Other\python.exe"), rule(None)], [HOME], [True]),
        ([None], [None], [True]),
    ],
    ids=["cancelled prompt", "the service", "another profile", "public network", "another program", "nothing"],
)
def test_windows_block_rules_count_only_for_this_python_on_an_active_network(blocked, networks, verdicts):
    outcomes = judge_windows({"blocked": blocked, "networks": networks}, [PYTHON, PYTHONW])
    assert [is_open for is_open, _ in outcomes] == verdicts


def test_windows_without_powershell_gets_a_hint_and_no_error(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    [(is_open, says)] = check_system_firewall("win32")
    assert (is_open, "wf.msc" in says) == (None, True)


@pytest.mark.parametrize(("number", "is_open"), [(errno.EHOSTUNREACH, False), (errno.ENETDOWN, True)])
def test_macos_denial_of_the_local_network_is_recognised_by_its_error(monkeypatch, number, is_open):
    class Refusing(socket.socket):
        def sendto(self, *_):
            raise OSError(number, "no route to host")

    monkeypatch.setattr(system_firewall, "local_hosts", lambda: ["127.0.0.1"])
    monkeypatch.setattr(system_firewall.socket, "socket", Refusing)
    [outcome] = check_system_firewall("darwin")
    assert (outcome[0], "Local Network" in outcome[1]) == (is_open, True)


@simulated
async def test_a_mac_reports_a_denied_lan_instead_of_its_peers_firewall_until_it_is_allowed(monkeypatch):
    mac, config = SimpleNamespace(is_denied=True), NodeConfig(None, None, Address("0.0.0.0", 4100))
    monkeypatch.setattr(system_firewall, "is_local_network_denied", lambda: mac.is_denied)
    status = NodeStatus(config)
    status.report_problem(Reason.FIREWALL, "another machine takes no connection")
    async with in_background(watch_local_network(config, status, "darwin")):
        await asyncio.sleep(1)
        assert status.problem == Reason.LOCAL_NETWORK
        mac.is_denied = False
        await asyncio.sleep(PROBE_ROUNDS)
        assert status.problem == ""


@pytest.mark.parametrize(
    ("platform", "host", "lan"), [("linux", "0.0.0.0", True), ("darwin", "127.0.0.1", True), ("darwin", "0.0.0.0", False)]
)
async def test_only_a_mac_that_uses_multicast_anyway_sends_the_probe(monkeypatch, platform, host, lan):
    monkeypatch.setattr(system_firewall, "is_local_network_denied", pytest.fail)
    config = NodeConfig(None, None, Address(host, 4100), lan=lan)
    await watch_local_network(config, NodeStatus(config), platform)


@simulated
async def test_a_machine_that_answers_only_multicast_is_reported_until_it_takes_a_connection(monkeypatch):
    open_hosts = {"192.0.2.1"}

    async def takes_connections(address):
        return address.host in open_hosts

    monkeypatch.setattr(blocked_peers, "_takes_connections", takes_connections)
    peers = BlockedPeers()
    peers.note("open", (Address("192.0.2.9", 4100), Address("192.0.2.1", 4100)))
    peers.note("closed", (Address("192.0.2.2", 4101),))
    async with asyncio.timeout(5 * blocked_peers.RECHECK_SECONDS):
        while not peers.problem:  # noqa: ASYNC110
            await asyncio.sleep(1)
        assert "192.0.2.2 " in peers.problem
        assert "TCP ports 4101 and 4111 in its firewall" in peers.problem
        open_hosts.add("192.0.2.2")
        while peers.problem:  # noqa: ASYNC110
            await asyncio.sleep(1)
    await peers.close()
