"""Whether Windows' firewall lets other machines connect to this Python.

The rules come from the registry, which every user may read. PowerShell's commands can take a minute to list them all.
"""

import json
import ntpath
import re
import subprocess
import sys
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from pathlib import PureWindowsPath

import psutil

TOOL_SECONDS = 30.0
POLICY_KEY = r"SYSTEM\CurrentControlSet\Services\SharedAccess\Parameters\FirewallPolicy"
PROFILE_KEYS = {"Domain": "DomainProfile", "Private": "StandardProfile", "Public": "PublicProfile"}
TCP = "6"
NETWORKS_QUERY = """
$networks = Get-NetConnectionProfile | ForEach-Object { @{ name = $_.Name; category = [string]$_.NetworkCategory } }
[Console]::OutputEncoding = [Text.Encoding]::UTF8
ConvertTo-Json -Depth 3 -Compress @{ networks = @($networks) }
"""
"""PowerShell's names do not depend on the language of Windows, as the output of `netsh` does."""
UNKNOWN = "Windows does not tell its rules; look for blocked entries of Python among the inbound rules of wf.msc"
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

    def __str__(self) -> str:
        return f"{self.profile.lower()} network {self.name!r}"


class Rule:
    """A stored rule, such as "v2.30|Action=Allow|Active=TRUE|Dir=In|Protocol=6|LPort=4100|Name=DSD|" (Microsoft's MS-GPFAS)."""

    def __init__(self, text: str) -> None:
        self._fields = [field.partition("=") for field in text.split("|")]
        self.name = "".join(self._values("Name"))

    def blocks(self, programs: Collection[str], network: Network) -> bool:
        return self._applies("Block", network) and self._names_one_of(programs)

    def allows(self, programs: Collection[str], port: int, network: Network) -> bool:
        """Return whether it admits TCP connections to `port`, as a rule for one of `programs` or for that port."""
        if not self._applies("Allow", network) or self._values("Protocol") not in ([], [TCP]):
            return False
        ports = self._values("LPort") + self._values("LPort2_10")
        names_port = any(_covers(each, port) for each in ports)
        if self._values("App"):
            return self._names_one_of(programs) and (names_port or not ports)
        return names_port  # Rules with neither a program nor a port are those of Store apps.

    def _applies(self, action: str, network: Network) -> bool:
        is_inbound = self._values("Active") == ["TRUE"] and self._values("Dir") == ["In"]
        profiles = self._values("Profile") or PROFILE_KEYS
        return is_inbound and self._values("Action") == [action] and network.profile in profiles

    def _names_one_of(self, programs: Collection[str]) -> bool:
        named = {PureWindowsPath(ntpath.expandvars(each)) for each in self._values("App")}
        return not named.isdisjoint(map(PureWindowsPath, programs))

    def _values(self, key: str) -> list[str]:
        return [value for name, _, value in self._fields if name == key]


def check_windows(port: int) -> list[Outcome]:
    """Check whether a node on TCP port `port` can be reached. It blocks."""
    try:
        networks = _active_networks()
        rules = [Rule(str(text)) for text in _registry_values("FirewallRules").values()]
        programs = _own_programs()
    except (OSError, psutil.Error, subprocess.SubprocessError, ValueError, KeyError, TypeError):
        return [(None, UNKNOWN)]
    return judge_windows(rules, networks, programs, port)


def judge_windows(rules: Collection[Rule], networks: Collection[Network], programs: Sequence[str], port: int) -> list[Outcome]:
    """Windows admits a connection if a rule allows it and none blocks it. A cancelled prompt creates block rules."""
    if not networks:
        return [(None, NO_NETWORK)]
    outcomes: list[Outcome] = []
    for network in networks:
        if not network.has_firewall:
            continue
        if network.blocks_all:
            cause = f"the firewall blocks all incoming connections in the {network}"
            outcomes.append((False, f"{cause}; turn that off in Windows Security > Firewall & network protection"))
            continue
        blocking = sorted({rule.name for rule in rules if rule.blocks(programs, network)})
        for name in blocking:
            remedy = "delete it among the inbound rules of wf.msc as an administrator, and allow Python when Windows asks again"
            outcomes.append((False, f"the rule {name!r} blocks this Python, whichever ports are open; {remedy}"))
        if not blocking and not any(rule.allows(programs, port, network) for rule in rules):
            outcomes.append((None, _describe_missing_rule(network, programs[0], port)))
    return list(dict.fromkeys(outcomes)) or [(True, f"Windows lets other machines reach this Python on TCP port {port}")]


def _describe_missing_rule(network: Network, program: str, port: int) -> str:
    cause = f"no rule allows {program} or TCP port {port} in the {network}"
    remedy = "allow Python when Windows asks, which needs an administrator"
    if network.profile == "Public":
        remedy = f"if it is your home's, make it private in Settings > Network & internet, and {remedy}"
    return f"{cause}; {remedy}"


def _covers(ports: str, port: int) -> bool:
    """Return whether a rule's port or range of ports has `port`. Keywords such as RPC have none."""
    found = re.fullmatch(r"(\d+)(?:-(\d+))?", ports)
    return found is not None and int(found[1]) <= port <= int(found[2] or found[1])


def _active_networks() -> list[Network]:
    command = ["powershell", "-NoProfile", "-NonInteractive", "-Command", NETWORKS_QUERY]
    output = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=TOOL_SECONDS, check=True).stdout
    networks = []
    for listed in filter(None, json.loads(output.decode("utf-8-sig"))["networks"]):
        profile = listed["category"].removesuffix("Authenticated")
        settings = _registry_values(PROFILE_KEYS[profile])
        has_firewall = settings.get("EnableFirewall") != 0
        blocks_all = settings.get("DoNotAllowExceptions") == 1
        networks.append(Network(listed["name"], profile, has_firewall, blocks_all))
    return networks


def _registry_values(subkey: str) -> dict[str, object]:
    """Return the values of a key of the firewall's policy, by name. Raises OSError."""
    if sys.platform == "win32":
        import winreg

        with winreg.OpenKey(winreg.HKEY_LOCAL_MACHINE, rf"{POLICY_KEY}\{subkey}") as key:
            _, count, _ = winreg.QueryInfoKey(key)
            return dict(winreg.EnumValue(key, index)[:2] for index in range(count))
    raise OSError("only Windows has a registry")


def _own_programs() -> list[str]:
    """Return the programs that may listen: this one, and a service's. A virtual environment's python.exe only starts them."""
    interpreter = PureWindowsPath(psutil.Process().exe())
    return [str(interpreter), str(interpreter.with_name("pythonw.exe"))]
