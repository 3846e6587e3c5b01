"""Whether Windows' firewall lets other machines connect to the Python that runs a node.

The rules come from the registry, which every user may read. PowerShell's commands can take a minute to list them all.
"""

import json
import ntpath
import re
import subprocess
import sys
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import PureWindowsPath

import psutil

TOOL_SECONDS = 30.0
LOCAL_KEY = r"SYSTEM\CurrentControlSet\Services\SharedAccess\Parameters\FirewallPolicy"
POLICY_KEYS = (rf"{LOCAL_KEY}\Mdm", r"SOFTWARE\Policies\Microsoft\WindowsFirewall")
"""An organisation sets these by device management and by group policy. They override the local settings."""
PROFILE_KEYS = {"Domain": ["DomainProfile"], "Private": ["StandardProfile", "PrivateProfile"], "Public": ["PublicProfile"]}
TCP, UDP, MDNS_PORT = "6", "17", 5353
OF_OTHER_PROGRAMS = ("Svc", "AppPkgId", "PFN", "LUOwn")
"""The fields that tie a rule to a Windows service or to an app of the Store."""
CONDITIONS = ("RA4", "RA6", "RA42", "RA62", "RPort", "RPort2_10", "LA4", "LA6", "IF", "IFType", "Security", "LUAuth")
"""The fields that restrict a rule to some addresses, ports of the caller, interfaces or users."""
LOCAL_SUBNET = "LocalSubnet"
NETWORKS_QUERY = """
$networks = Get-NetConnectionProfile | ForEach-Object { @{ name = $_.Name; category = [string]$_.NetworkCategory } }
[Console]::OutputEncoding = [Text.Encoding]::UTF8
ConvertTo-Json -Depth 3 -Compress @{ networks = @($networks) }
"""
"""PowerShell's names do not depend on the language of Windows, as the output of `netsh` does."""
UNKNOWN = "Windows does not tell its rules; look for blocked entries of Python among the inbound rules of wf.msc"
ASK_ADMINISTRATOR = "ask the administrator of that policy"
NO_NETWORK = "Windows names no connected network, so its rules are not checked; connect this machine, and check again"

Outcome = tuple[bool | None, str]
"""Whether other machines can connect, or None if that is in doubt, and one line."""


@dataclass(frozen=True, slots=True)
class Network:
    name: str
    profile: str
    """Domain, Private or Public."""
    has_firewall: bool = True
    blocks_all: bool = False
    """Whether the firewall is set to ignore all allow rules."""
    allows_by_default: bool = False
    has_policy: bool = False
    ignores_local_rules: bool = False

    def __str__(self) -> str:
        return f"{self.profile.lower()} network {self.name!r}"


class Rule:
    """A stored rule, such as "v2.30|Action=Allow|Active=TRUE|Dir=In|Protocol=6|LPort=4100|Name=DSD|" (Microsoft's MS-GPFAS)."""

    def __init__(self, text: str, *, is_local: bool = True) -> None:
        self._fields = [field.partition("=") for field in text.split("|")]
        self.is_local = is_local
        self.name = "".join(self._values("Name"))
        self.conditions = self._values(*CONDITIONS)

    def is_in_force(self, action: str, network: Network) -> bool:
        """Return whether it is an inbound rule of `network` with this action, Allow or Block."""
        is_inbound = self._values("Active") == ["TRUE"] and self._values("Dir") == ["In"]
        is_of_network = network.profile in (self._values("Profile") or PROFILE_KEYS)
        is_ignored = self.is_local and network.ignores_local_rules
        return is_inbound and is_of_network and not is_ignored and self._values("Action") == [action]

    def matches(self, program: str, protocol: str, port: int) -> bool:
        """Return whether it covers packets to a port of `program`, under its `conditions`. Windows matches whole paths."""
        programs = [PureWindowsPath(ntpath.expandvars(each)) for each in self._values("App")]
        ports = self._values("LPort", "LPort2_10")
        has_program = (not programs or PureWindowsPath(program) in programs) and not self._values(*OF_OTHER_PROGRAMS)
        has_port = not ports or any(_covers(each, port) for each in ports)
        return has_program and has_port and self._values("Protocol") in ([], [protocol])

    def _values(self, *keys: str) -> list[str]:
        return [value for name, _, value in self._fields if name in keys]


def check_windows(port: int, *, has_service: bool) -> list[Outcome]:
    """Check whether a node on TCP port `port` can be reached, also when a service starts it. It blocks."""
    try:
        policy_rules = [Rule(str(text), is_local=False) for text in _policy_values(["FirewallRules"]).values()]
        networks = _active_networks(has_policy_rules=bool(policy_rules))
        local_rules = [Rule(str(text)) for text in _registry_values(rf"{LOCAL_KEY}\FirewallRules").values()]
        programs = _programs(port, has_service=has_service)
    except (OSError, psutil.Error, subprocess.SubprocessError, ValueError, KeyError, TypeError):
        return [(None, UNKNOWN)]
    return judge_windows([*policy_rules, *local_rules], networks, programs, port)


def judge_windows(rules: Collection[Rule], networks: Collection[Network], programs: Sequence[str], port: int) -> list[Outcome]:
    """Judge each of the `programs` in each network. Return the obstacles, the certain ones first, or else that all is well."""
    if not networks:
        return [(None, NO_NETWORK)]
    outcomes = dict.fromkeys(_judge(rules, network, program, port) for network in networks for program in programs)
    obstacles = sorted((each for each in outcomes if not each[0]), key=lambda each: each[0] is None)
    return obstacles or list(outcomes)


def _judge(rules: Collection[Rule], network: Network, program: str, port: int) -> Outcome:
    """Windows admits a connection if a rule allows it and none blocks it. A cancelled prompt creates block rules."""
    if not network.has_firewall:
        return _admitted(network, "other machines", port)
    if network.blocks_all:
        cause = f"the firewall blocks all incoming connections in the {network}"
        return False, f"{cause}; turn that off in Windows Security > Firewall & network protection"

    blocks = sorted((rule for rule in rules if rule.is_in_force("Block", network)), key=lambda rule: bool(rule.conditions))
    if block := next((rule for rule in blocks if rule.matches(program, TCP, port)), None):
        return None if block.conditions else False, _describe_block(block, f"TCP port {port} of {program}")
    allows = [rule for rule in rules if rule.is_in_force("Allow", network) and rule.matches(program, TCP, port)]
    is_open = network.allows_by_default or any(not rule.conditions for rule in allows)
    is_open_to_lan = any(set(rule.conditions) == {LOCAL_SUBNET} for rule in allows)
    if not (is_open or is_open_to_lan):
        return None, _describe_missing_rule(network, program, port, allows)
    if block := next((rule for rule in blocks if rule.matches(program, UDP, MDNS_PORT)), None):
        return None, _describe_block(block, f"UDP port {MDNS_PORT} of {program}, by which machines meet on a LAN")
    return _admitted(network, "other machines" if is_open else "only the local network", port)


def _admitted(network: Network, callers: str, port: int) -> Outcome:
    says = f"Windows lets {callers} reach this Python on TCP port {port}"
    if network.has_policy and network.has_firewall:  # It can also demand IPsec, or have rules that are stored elsewhere.
        return None, f"by its rules, {says}, but a policy manages the {network}; if nobody can connect, {ASK_ADMINISTRATOR}"
    return True, says


def _describe_block(rule: Rule, what: str) -> str:
    remedy = "delete it among the inbound rules of wf.msc as an administrator, and allow Python if Windows asks again"
    conditions = f" for {', '.join(rule.conditions)}" if rule.conditions else ""
    return f"the rule {rule.name!r} blocks {what}{conditions}; {remedy if rule.is_local else ASK_ADMINISTRATOR}"


def _describe_missing_rule(network: Network, program: str, port: int, conditional: Sequence[Rule]) -> str:
    cause = f"no rule allows {program} or TCP port {port} in the {network}"
    if conditional:
        cause += f", except for {', '.join(conditional[0].conditions)}"
    if network.ignores_local_rules:
        return f"{cause}, where a policy disables this PC's own rules; {ASK_ADMINISTRATOR}"
    remedy = "allow Python when Windows asks, which needs an administrator"
    if conditional:  # Windows does not ask then.
        remedy = f"if a member is not among those, widen the rule {conditional[0].name!r} in wf.msc"
    elif network.profile == "Public":
        remedy = f"if it is your home's, make it private in Settings > Network & internet, and {remedy}"
    return f"{cause}; {remedy}"


def _covers(ports: str, port: int) -> bool:
    """Return whether a rule's port or range of ports has `port`. Keywords such as RPC have none."""
    found = re.fullmatch(r"(\d+)(?:-(\d+))?", ports)
    return found is not None and int(found[1]) <= port <= int(found[2] or found[1])


def _active_networks(*, has_policy_rules: bool) -> list[Network]:
    command = ["powershell", "-NoProfile", "-NonInteractive", "-Command", NETWORKS_QUERY]
    output = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=TOOL_SECONDS, check=True).stdout
    networks = []
    for listed in filter(None, json.loads(output.decode("utf-8-sig"))["networks"]):
        profile = listed["category"].removesuffix("Authenticated")
        policy = _policy_values(PROFILE_KEYS[profile])
        settings = _registry_values(rf"{LOCAL_KEY}\{PROFILE_KEYS[profile][0]}") | policy
        network = Network(
            listed["name"],
            profile,
            has_firewall=settings.get("EnableFirewall") != 0,
            blocks_all=settings.get("DoNotAllowExceptions") == 1,
            allows_by_default=settings.get("DefaultInboundAction") == 0,
            has_policy=has_policy_rules or bool(policy),
            ignores_local_rules=policy.get("AllowLocalPolicyMerge") == 0,
        )
        networks.append(network)
    return networks


def _policy_values(subkeys: Sequence[str]) -> dict[str, object]:
    """Return what policies set in these keys. Most PCs have none of them."""
    values: dict[str, object] = {}
    for key in (rf"{policy}\{subkey}" for policy in POLICY_KEYS for subkey in subkeys):
        with suppress(FileNotFoundError):
            values |= _registry_values(key)
    return values


def _registry_values(path: str) -> dict[str, object]:
    """Return the values of a key of HKEY_LOCAL_MACHINE, by name. Raises OSError."""
    if sys.platform == "win32":
        import winreg

        with winreg.OpenKey(winreg.HKEY_LOCAL_MACHINE, path) as key:
            _, count, _ = winreg.QueryInfoKey(key)
            return dict(winreg.EnumValue(key, index)[:2] for index in range(count))
    raise OSError("only Windows has a registry")


def _programs(port: int, *, has_service: bool) -> list[str]:
    """Return the Python that listens on the port, or else this one, and that of a service, which has no window.

    A virtual environment's python.exe only starts them.
    """
    interpreter = PureWindowsPath(psutil.Process().exe())
    with suppress(psutil.Error):  # The listener may be another user's, or have ended.
        sockets = (each for each in psutil.net_connections("tcp") if each.status == psutil.CONN_LISTEN and each.pid)
        pids = (each.pid for each in sockets if each.laddr and each.laddr[1] == port)
        listeners = (PureWindowsPath(psutil.Process(pid).exe()) for pid in pids)
        interpreter = next((each for each in listeners if each.name.lower().startswith("python")), interpreter)
    programs = [interpreter, interpreter.with_name("pythonw.exe")] if has_service else [interpreter]
    return list(dict.fromkeys(map(str, programs)))
