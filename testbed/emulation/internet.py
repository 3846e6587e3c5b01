"""Hosts in network namespaces, joined packet by packet through emulated home uplinks. Needs Linux, root and a C compiler.

    with Internet(HOME_UPLINK) as internet:
        first, second = internet.host(), internet.host(nat=Nat.PORT_PRESERVING)
        spawn(first.command("dsd-node", ...))
        first.set_uplink(replace(HOME_UPLINK, mbit=2))

A host has one uplink for all of its peers, and its downlink is unlimited. TCP is the kernel's, locked to Cubic, which Windows
and macOS use too. No route leads to this machine's own network.
"""

import ctypes
import os
import secrets
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import astuple, dataclass
from enum import Enum
from pathlib import Path
from subprocess import PIPE

from testbed.processes import spawn

SOURCE = Path(__file__).with_suffix(".c")
CLONE_NEWNET = 0x40000000
PUBLIC_NETWORK, LAN_NETWORK = "203.0.113", "192.168.7"
PRIVATE_IP, ROUTER_IP = "192.168.1.2", "192.168.1.1"
MAX_LAN_DELAY_MS = 5.0
"""Machines with a shorter link, by cable or Wi-Fi, stand in one home."""
OFFLOAD_MTU = 16_000
"""Stands in for a network card's segmentation offload. Forwarding a gigabit in packets of 1,500 bytes would take a core."""
ROUTER_RULES = """
table inet router {
    chain postrouting { type nat hook postrouting priority srcnat; oifname "wan" %s; }
    chain input { type filter hook input priority filter; iifname "wan" drop; }
    chain forward {
        type filter hook forward priority filter; policy drop;
        ct state established,related accept
        iifname "lan" accept
    }
}
"""


@dataclass(frozen=True, slots=True)
class Uplink:
    """The link that a host's outgoing packets cross. The defaults are a link without delay, limit or loss."""

    delay_ms: float = 0.0
    """The one-way delay."""
    mbit: float | None = None
    loss_percent: float = 0.0
    jitter_ms: float = 0.0
    """The mean of an exponential addition to the delay. It never reorders packets."""
    queue_ms: float = 200.0
    """The length of the modem's queue, beyond which packets are dropped."""

    @property
    def is_lan(self) -> bool:
        return self.delay_ms <= MAX_LAN_DELAY_MS


HOME_UPLINK = Uplink(delay_ms=25, mbit=20, loss_percent=0.1, jitter_ms=2)


class Nat(Enum):
    """A kind of router. Both drop unsolicited packets. The value is its nftables statement."""

    PORT_PRESERVING = "masquerade"
    SYMMETRIC = "masquerade fully-random"


@dataclass(frozen=True, slots=True)
class Traffic:
    """The totals of a host. Bytes include IP and TCP headers. Packets are lost at random, and dropped by a full queue."""

    sent_bytes: int
    received_bytes: int
    lost_packets: int
    dropped_packets: int

    def since(self, earlier: "Traffic") -> "Traffic":
        return Traffic(*(now - before for now, before in zip(astuple(self), astuple(earlier), strict=True)))


@dataclass(frozen=True, slots=True)
class Host:
    """A network namespace behind an uplink. Behind a NAT, `ip` is private and `public_ip` is the router's."""

    namespace: str
    ip: str
    public_ip: str
    _links: "_Links"
    _index: int

    def command(self, *arguments: str) -> list[str]:
        """Return the command line that runs `arguments` on this host."""
        return ["ip", "netns", "exec", self.namespace, *arguments]

    def entered(self) -> AbstractContextManager[None]:
        return entered(self.namespace)

    def set_uplink(self, uplink: Uplink) -> None:
        """Change the uplink for all later packets. Connections stay open."""
        delay, jitter, queue = uplink.delay_ms / 1e3, uplink.jitter_ms / 1e3, uplink.queue_ms / 1e3
        self._links.ask("set", self._index, delay, jitter, (uplink.mbit or 0) * 1e6, uplink.loss_percent / 100, queue)

    def offload_segmentation(self) -> None:
        """Send large packets. That suits only an uplink without loss, since each loss would then cost ten packets."""
        _configure(self.namespace, f"link set wan mtu {OFFLOAD_MTU}")

    @property
    def traffic(self) -> Traffic:
        return Traffic(*self._links.ask("count", self._index))


class Internet:
    """A context manager that creates hosts, and removes them on exit. `uplink` is the uplink of new hosts."""

    def __init__(self, uplink: Uplink | None = None, *, is_lan: bool = False) -> None:
        """Create a network. If it `is_lan`, the hosts have private addresses instead of public ones."""
        self.is_lan = is_lan
        self._uplink = uplink or Uplink()
        self._prefix = f"dsd-{secrets.token_hex(3)}"
        self._cleanup = ExitStack()
        self._links: _Links
        self.hosts: list[Host] = []

    def __enter__(self) -> "Internet":
        self._links = _Links()
        self._cleanup.callback(self._links.close)
        return self

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()

    def host(self, *, nat: Nat | None = None) -> Host:
        """Create a host with a public address, or one behind a router of its own."""
        number = len(self.hosts) + 1
        public, public_ip = self._namespace(f"{number}"), f"{LAN_NETWORK if self.is_lan else PUBLIC_NETWORK}.{number}"
        (index,) = self._links.ask("add", public, public_ip)
        # The long queue of the device leaves all drops to the emulated one.
        _configure(public, f"address add {public_ip}/32 dev wan", "link set wan txqueuelen 10000 up")
        _configure(public, "route add default dev wan congctl lock cubic")
        if nat is None:
            host = Host(public, public_ip, public_ip, self._links, index)
        else:
            host = Host(self._behind_router(public, f"{number}-lan", nat), PRIVATE_IP, public_ip, self._links, index)
        host.set_uplink(self._uplink)
        self.hosts.append(host)
        return host

    def set_uplinks(self, uplink: Uplink) -> None:
        """Change the uplink of every host, and of those created later."""
        self._uplink = uplink
        for host in self.hosts:
            host.set_uplink(uplink)

    def _namespace(self, suffix: str) -> str:
        name = f"{self._prefix}-{suffix}"
        _run("ip", "netns", "add", name)
        self._cleanup.callback(_run, "ip", "netns", "delete", name)
        _configure(name, "link set lo up")
        return name

    def _behind_router(self, router: str, suffix: str, nat: Nat) -> str:
        private = self._namespace(suffix)
        _configure(router, f"link add lan type veth peer name lan netns {private}")
        _configure(router, f"address add {ROUTER_IP}/24 dev lan", "link set lan up")
        _configure(private, f"address add {PRIVATE_IP}/24 dev lan", "link set lan up")
        _configure(private, f"route add default via {ROUTER_IP} congctl lock cubic")
        _run("ip", "netns", "exec", router, "nft", "-f", "-", stdin=ROUTER_RULES % nat.value)
        _run("ip", "netns", "exec", router, "sysctl", "net.ipv4.ip_forward=1")
        return private


class _Links(ExitStack):
    """The process that forwards the packets. It ends with its standard input, so also when this process is killed."""

    def __init__(self) -> None:
        super().__init__()
        with tempfile.TemporaryDirectory() as folder:
            _run("cc", "-O2", str(SOURCE), "-o", f"{folder}/internet", "-lm")
            links = spawn([f"{folder}/internet"], stop=None, stdin=PIPE, stdout=PIPE, text=True, process_group=0)
            self._process = self.enter_context(links)

    def ask(self, *words: object) -> list[int]:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        print(*words, file=self._process.stdin, flush=True)
        answer = self._process.stdout.readline()
        if not answer:
            raise RuntimeError(f"the emulated links ended at the command {words}")
        return [int(word) for word in answer.split()]


@contextmanager
def entered(namespace: str) -> Iterator[None]:
    """Move the calling thread to a namespace. The sockets, threads and processes that it creates meanwhile stay there."""
    with open("/proc/thread-self/ns/net") as outside, open(f"/run/netns/{namespace}") as inside:
        _enter(inside.fileno())
        try:
            yield
        finally:
            _enter(outside.fileno())


def unavailable() -> str | None:
    """Return why this machine cannot run an `Internet`, or None if it can."""
    if sys.platform != "linux" or os.geteuid() != 0 or not os.path.exists("/dev/net/tun"):
        return "emulated links need Linux, root and /dev/net/tun"
    if missing := [tool for tool in ("cc", "ip", "nft", "sysctl") if not shutil.which(tool)]:
        return f"emulated links need {', '.join(missing)}"
    return None


def _configure(namespace: str, *commands: str) -> None:
    _run("ip", "-netns", namespace, "-batch", "-", stdin="\n".join(commands))


def _run(*command: str, stdin: str | None = None) -> None:
    done = subprocess.run(command, input=stdin, capture_output=True, text=True)
    if done.returncode:
        raise RuntimeError(f"`{' '.join(command)}` failed: {done.stderr.strip()}")


def _enter(namespace_file: int) -> None:
    if ctypes.CDLL(None, use_errno=True).setns(namespace_file, CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "cannot enter the network namespace")
