"""Recognising a firewall: on another machine by its symptoms, and on this one from what the system says."""

import asyncio
import errno
import socket
from types import SimpleNamespace

import pytest

from dsd_core.address import Address
from dsd_core.system.tasks import in_background
from dsd_core.waiting import Reason
from dsd_node.membership import blocked_peers
from dsd_node.membership.blocked_peers import BlockedPeers
from dsd_node.node_config import NodeConfig
from dsd_node.node_status import NodeStatus
from dsd_node.reachability import system_firewall, windows_firewall
from dsd_node.reachability.system_firewall import PROBE_ROUNDS, check_system_firewall, watch_local_network
from dsd_node.reachability.windows_firewall import LOCAL_KEY, POLICY_KEYS, Network, Rule, judge_windows
from testbed.simulation.world import simulated

PYTHON, PYTHONW = r"C:\Python312\python.exe", r"C:\Python312\pythonw.exe"
HOME, CAFE = Network("home", "Private"), Network("café", "Public")


def rule(action, fields, state="Active=TRUE|Dir=In"):
    return f"v2.30|Action={action}|{state}|{fields}|Name=Python|"


ALLOWED = rule("Allow", f"Protocol=6|Profile=Private|App={PYTHON.lower()}|Defer=User")
WINDOWS_CASES = {
    "an accepted prompt": ([ALLOWED], [HOME], [True]),
    "no rule": ([], [HOME], [None]),
    "a cancelled prompt": ([rule("Block", f"Protocol={each}|App={PYTHON.lower()}") for each in (6, 17)], [HOME, CAFE], [False]),
    "the port is blocked": ([ALLOWED, rule("Block", "Protocol=6|LPort=4100")], [HOME], [False]),
    "a range is blocked": ([ALLOWED, rule("Block", "Protocol=6|LPort2_10=4000-5000")], [HOME], [False]),
    "all TCP is blocked": ([ALLOWED, rule("Block", "Protocol=6")], [HOME], [False]),
    "Python is blocked on another port": ([ALLOWED, rule("Block", f"Protocol=6|LPort=8000|App={PYTHON}")], [HOME], [True]),
    "a service of Windows is blocked": ([ALLOWED, rule("Block", "Svc=Spooler")], [HOME], [True]),
    "only discovery is blocked": ([ALLOWED, rule("Block", f"Protocol=17|App={PYTHON}")], [HOME], [None]),
    "some addresses are blocked": ([ALLOWED, rule("Block", "RA4=203.0.113.7")], [HOME], [None]),
    "some addresses and the port": ([rule("Block", "RA4=203.0.113.7"), rule("Block", "LPort=4100")], [HOME], [False]),
    "only a VPN is allowed": ([rule("Allow", "Protocol=6|LPort=4100|RA4=100.64.0.0/255.192.0.0")], [HOME], [None]),
    "only the LAN is allowed": ([rule("Allow", "Protocol=6|LPort=4100|RA4=LocalSubnet|RA6=LocalSubnet")], [HOME], [True]),
    "only the service's Python is allowed": ([rule("Allow", f"App={PYTHONW}")], [HOME], [None]),
    "a service's Python is blocked, but unused": ([ALLOWED, rule("Block", f"App={PYTHONW}")], [HOME], [True]),
    "everything is allowed by default": ([], [Network("home", "Private", allows_by_default=True)], [True]),
    "a block in another profile": ([ALLOWED, rule("Block", f"Profile=Public|App={PYTHON}")], [HOME], [True]),
    "another program is blocked": ([ALLOWED, rule("Block", r"App=C:\Other\python.exe")], [HOME], [True]),
    "a public network": ([ALLOWED], [CAFE], [None]),
    "allowed in public too": ([rule("Allow", f"Profile=Private|Profile=Public|App={PYTHON}")], [HOME, CAFE], [True]),
    "an open port": ([rule("Allow", "Protocol=6|LPort=80|LPort=4100")], [CAFE], [True]),
    "an open range": ([rule("Allow", "Protocol=6|LPort2_10=IPTLSIn|LPort2_10=4000-4300")], [HOME], [True]),
    "another port": ([rule("Allow", f"Protocol=6|LPort=41000|App={PYTHON}")], [HOME], [None]),
    "the port of another program": ([rule("Allow", "Protocol=6|LPort=4100|App=System")], [HOME], [None]),
    "only UDP": ([rule("Allow", f"Protocol=17|App={PYTHON}")], [HOME], [None]),
    "a Store app": ([rule("Allow", "AppPkgId=S-1-15-2-1")], [HOME], [None]),
    "a disabled rule": ([rule("Allow", f"App={PYTHON}", "Active=FALSE|Dir=In")], [HOME], [None]),
    "an outbound rule": ([rule("Allow", f"App={PYTHON}", "Active=TRUE|Dir=Out"), ""], [HOME], [None]),
    "the firewall is off": ([rule("Block", f"App={PYTHON}")], [Network("home", "Private", has_firewall=False)], [True]),
    "no network": ([ALLOWED], [], [None]),
}


@pytest.mark.parametrize(("rules", "networks", "verdicts"), WINDOWS_CASES.values(), ids=WINDOWS_CASES)
def test_windows_admits_a_python_that_a_rule_allows_and_none_blocks(rules, networks, verdicts):
    outcomes = judge_windows(list(map(Rule, rules)), networks, [PYTHON], 4100)
    assert [is_open for is_open, _ in outcomes] == verdicts


@pytest.fixture
def registry(monkeypatch):
    """The policy of a PC that runs PYTHON in a public network, and in a domain whose firewall is off."""
    listing = '{"networks": [{"name": "café", "category": "Public"}, {"name": "work", "category": "DomainAuthenticated"}]}'
    keys = {"FirewallRules": {"a": ALLOWED}, "PublicProfile": {"EnableFirewall": 1}, "DomainProfile": {"EnableFirewall": 0}}
    monkeypatch.setattr(windows_firewall.subprocess, "run", lambda *_, **__: SimpleNamespace(stdout=listing.encode()))
    monkeypatch.setattr(windows_firewall.psutil.Process, "exe", lambda _: PYTHON)
    monkeypatch.setattr(windows_firewall.psutil, "net_connections", lambda _: [])

    def values(path):
        if (found := keys.get(path.removeprefix(f"{LOCAL_KEY}\\"))) is None:
            raise FileNotFoundError
        return found

    monkeypatch.setattr(windows_firewall, "_registry_values", values)
    return keys


def verdicts(**more):
    return [is_open for is_open, _ in check_system_firewall(4100, "win32", **more)]


def test_a_service_needs_a_rule_of_its_own(registry):
    registry["FirewallRules"]["b"] = rule("Allow", f"App={PYTHON}")
    [(is_open, says)] = check_system_firewall(4100, "win32", has_service=True)
    assert (verdicts(), is_open, f"no rule allows {PYTHONW}" in says) == ([True], None, True)
    registry["FirewallRules"]["c"] = rule("Block", f"App={PYTHONW}")
    assert verdicts(has_service=True) == [False]


def test_the_python_that_listens_is_judged_and_not_the_doctors(registry, monkeypatch):
    listening = [SimpleNamespace(status="LISTEN", pid=port, laddr=("0.0.0.0", port)) for port in (80, 4100)]
    monkeypatch.setattr(windows_firewall.psutil, "net_connections", lambda _: listening)
    monkeypatch.setattr(
        windows_firewall.psutil, "Process", lambda pid=None: SimpleNamespace(exe=lambda: PYTHONW if pid == 4100 else PYTHON)
    )
    registry["FirewallRules"]["b"] = rule("Allow", f"App={PYTHON}")
    assert verdicts() == [None]
    registry["FirewallRules"]["b"] = rule("Allow", f"App={PYTHONW}")
    assert verdicts() == [True]


@pytest.mark.parametrize("key", POLICY_KEYS, ids=["device management", "group policy"])
def test_a_policy_overrides_the_local_rules_and_leaves_a_doubt(registry, key):
    policy = key.removeprefix(f"{LOCAL_KEY}\\")
    settings, rules = (registry.setdefault(rf"{policy}\{name}", {}) for name in ("PublicProfile", "FirewallRules"))
    registry["FirewallRules"]["b"] = rule("Allow", f"App={PYTHON}")
    assert verdicts() == [True]
    settings["AllowLocalPolicyMerge"] = 0
    [(is_open, says)] = check_system_firewall(4100, "win32")
    assert (is_open, "a policy disables this PC's own rules" in says) == (None, True)
    rules["a"] = rule("Allow", "Protocol=6|LPort=4100")
    [(is_open, says)] = check_system_firewall(4100, "win32")
    assert (is_open, says.startswith("by its rules, Windows lets other machines")) == (None, True)
    rules["b"] = rule("Block", f"App={PYTHON}")
    [(is_open, says)] = check_system_firewall(4100, "win32")
    assert (is_open, says.endswith("ask the administrator of that policy")) == (False, True)
    settings["EnableFirewall"] = 0
    assert verdicts() == [True]


def test_windows_names_the_network_without_a_rule_and_the_need_for_an_administrator(registry):
    [(is_open, says)] = check_system_firewall(4100, "win32")
    assert (is_open, "public network 'café'" in says, "needs an administrator" in says) == (None, True, True)


def test_a_rule_for_the_launcher_of_a_virtual_environment_admits_nothing(registry, monkeypatch):
    launcher = r"C:\dsd\env\Scripts\python.exe"
    monkeypatch.setattr("sys.executable", launcher)
    registry["FirewallRules"]["b"] = rule("Allow", f"App={launcher}")
    [(is_open, says)] = check_system_firewall(4100, "win32")
    assert (is_open, f"no rule allows {PYTHON}" in says) == (None, True)


def test_blocking_all_incoming_connections_overrides_an_allow_rule(registry):
    registry["FirewallRules"]["b"] = rule("Allow", f"App={PYTHON}")
    assert check_system_firewall(4100, "win32")[0][0] is True
    registry["PublicProfile"]["DoNotAllowExceptions"] = 1
    [(is_open, says)] = check_system_firewall(4100, "win32")
    assert (is_open, "blocks all incoming connections in the public network 'café'" in says) == (False, True)


def test_a_process_whose_program_windows_does_not_name_gets_a_hint_and_no_error(registry, monkeypatch):
    def refuse(_):
        raise OSError(87, "Invalid parameter")

    monkeypatch.setattr(windows_firewall.psutil.Process, "exe", refuse)
    assert check_system_firewall(4100, "win32") == [(None, windows_firewall.UNKNOWN)]


def test_windows_without_powershell_gets_a_hint_and_no_error(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    [(is_open, says)] = check_system_firewall(4100, "win32")
    assert (is_open, "wf.msc" in says) == (None, True)


@pytest.mark.parametrize(("number", "is_open"), [(errno.EHOSTUNREACH, False), (errno.ENETDOWN, True)])
def test_macos_denial_of_the_local_network_is_recognised_by_its_error(monkeypatch, number, is_open):
    class Refusing(socket.socket):
        def sendto(self, *_):
            raise OSError(number, "no route to host")

    monkeypatch.setattr(system_firewall, "local_hosts", lambda: ["127.0.0.1"])
    monkeypatch.setattr(system_firewall.socket, "socket", Refusing)
    [outcome] = check_system_firewall(4100, "darwin")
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
