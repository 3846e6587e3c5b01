"""A small internet of network namespaces, with no route to the machine's own network.

    public host --+-- router -- home hosts       203.0.113.0/24 on the left,
    public host --+-- router -- home hosts       192.168.1.0/24 in every home
"""

import json
import re
import secrets
import shutil
import subprocess
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import count
from pathlib import Path

import pytest

from testbed.processes import KILL, spawn

NAT_TIMEOUT_SECONDS = 30
ROUTER_RULES = """
table inet filter {
    chain miniupnpd {}
    chain prerouting_miniupnpd {}
    chain postrouting_miniupnpd {}
    chain prerouting { type nat hook prerouting priority dstnat; JUMP; }
    chain postrouting { type nat hook postrouting priority srcnat; oifname "wan" MASQUERADE; }
    chain input { type filter hook input priority filter; iifname "wan" drop; }
    chain forward {
        type filter hook forward priority filter; policy drop;
        ct state invalid drop
        ct state established,related accept
        iifname "lan" accept
        ct status dnat accept
    }
}
"""
UPNP_IP = "203.0.114.1"
"""The address that routers report. miniupnpd maps no ports with one from the documentation ranges."""
UPNP_SETTINGS = """
ext_ifname=wan
listening_ip=lan
enable_upnp=yes
enable_natpmp=no
secure_mode=yes
uuid=7f1c4c1e-0000-4000-8000-000000000001
upnp_table_name=filter
upnp_nat_table_name=filter
allow 1024-65535 192.168.1.0/24 1024-65535
"""


@dataclass
class Host:
    """A network namespace and its IP address."""

    namespace: str
    ip: str = ""

    def run(self, *command, stdin=None):
        done = subprocess.run(["ip", "netns", "exec", self.namespace, *command], input=stdin, capture_output=True, text=True)
        assert done.returncode == 0, f"{command}: {done.stderr}"
        return done.stdout

    def configure(self, *commands):
        """Run `ip` commands."""
        self.run("ip", "-batch", "-", stdin="\n".join(commands))

    def filter(self, rule):
        """Apply an nftables rule to all packets that leave this host."""
        self.run("nft", f"table inet faults {{ chain output {{ type filter hook output priority filter; {rule}; }}; }}")

    def plug(self, interface, ip, switch):
        """Connect a new interface with the address `ip` to the bridge of `switch`."""
        port = f"p{secrets.token_hex(4)}"
        self.configure(
            f"link add {interface} type veth peer name {port} netns {switch.namespace}",
            f"address add {ip}/24 dev {interface}",
            f"link set {interface} up",
        )
        switch.configure(f"link set {port} master lan up")
        self.ip = ip


class Home:
    """A LAN behind a masquerading router, which drops unsolicited packets and forgets idle connections."""

    def __init__(self, internet, *, symmetric, opens_mapped_ports):
        self._internet = internet
        self._numbers = count(2)
        self.router = internet.public_host()
        self.router.configure("link add lan type bridge", "address add 192.168.1.1/24 dev lan", "link set lan up")
        rules = ROUTER_RULES.replace("MASQUERADE", "masquerade fully-random" if symmetric else "masquerade")
        jump = "jump prerouting_miniupnpd" if opens_mapped_ports else ""
        self.router.run("nft", "-f", "-", stdin=rules.replace("JUMP", jump))
        self.router.run(
            "sysctl",
            "net.ipv4.ip_forward=1",
            f"net.netfilter.nf_conntrack_tcp_timeout_established={NAT_TIMEOUT_SECONDS}",
            "net.netfilter.nf_conntrack_tcp_loose=0",  # Otherwise the next outgoing packet revives an expired mapping.
        )

    def host(self):
        return self.admit(self._internet.namespace())

    def admit(self, host):
        host.plug("wan", f"192.168.1.{next(self._numbers)}", self.router)
        host.configure("route add default via 192.168.1.1")
        return host

    def forward(self, port, host):
        """Forward a TCP port, as the router's owner would."""
        self.router.run("nft", f'add rule inet filter prerouting iifname "wan" tcp dport {port} dnat ip to {host.ip}')

    def offer_upnp(self, ip=UPNP_IP):
        """Without `ip`, the router reports the address of its interface."""
        self._internet.start_miniupnpd(self.router, ip)

    @property
    def mapped_ports(self):
        rules = self.router.run("nft", "--numeric", "list chain inet filter prerouting_miniupnpd")
        return {int(port, 0) for port in re.findall(r"dport (\w+)", rules)}

    @property
    def uploaded_bytes(self):
        (link,) = json.loads(self.router.run("ip", "-json", "-stats", "link", "show", "wan"))
        return link["stats64"]["tx"]["bytes"]


class Internet:
    """Creates hosts and homes, and removes them all in `close`."""

    def __init__(self, directory: Path):
        self._directory = directory
        self._prefix = f"dsd-{secrets.token_hex(3)}"
        self._hosts, self._daemons = [], ExitStack()
        self._numbers = count(1)
        self._switch = self.namespace()
        self._switch.configure("link add lan type bridge", "link set lan up")

    def namespace(self):
        host = Host(f"{self._prefix}-{len(self._hosts)}")
        subprocess.run(["ip", "netns", "add", host.namespace], check=True, capture_output=True)
        self._hosts.append(host)
        host.configure("link set lo up")
        return host

    def public_host(self):
        host = self.namespace()
        host.plug("wan", f"203.0.113.{next(self._numbers)}", self._switch)
        # Like a real host, it sends packets for other people's LANs to a gateway, and never hears of them again.
        host.configure("neighbour add 203.0.113.254 lladdr 02:00:00:00:00:01 dev wan", "route add default via 203.0.113.254")
        return host

    def home(self, *, symmetric=False, opens_mapped_ports=True):
        return Home(self, symmetric=symmetric, opens_mapped_ports=opens_mapped_ports)

    def start_miniupnpd(self, router, ip):
        stem = self._directory / f"miniupnpd-{router.ip}"
        Path(f"{stem}.conf").write_text(UPNP_SETTINGS + (f"ext_ip={ip}\n" if ip else ""))
        command = ["ip", "netns", "exec", router.namespace, "miniupnpd", "-d", "-f", f"{stem}.conf", "-P", f"{stem}.pid"]
        with open(f"{stem}.log", "w") as log:
            self._daemons.enter_context(spawn(command, stop=KILL, stdout=log, stderr=log))

    def close(self):
        self._daemons.close()
        for host in self._hosts:
            subprocess.run(["ip", "netns", "delete", host.namespace], check=True)


def internet_or_skip(directory, *more_tools):
    """Return a new Internet, or skip the test if a tool or root is missing."""
    if missing := [tool for tool in ("ip", "nft", "sysctl", *more_tools) if not shutil.which(tool)]:
        pytest.skip(f"{', '.join(missing)} not found; tests/faults/README.md lists the packages")
    try:
        return Internet(directory)
    except subprocess.CalledProcessError:
        pytest.skip("creating network namespaces needs root")
