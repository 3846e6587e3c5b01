"""The operating system's own blocks: Windows' rules for a program, and macOS's local network permission."""

import asyncio
import errno
import socket
import sys
from contextlib import suppress

from dsd_core.network.links.interfaces import local_hosts
from dsd_core.waiting import Reason, describe_problem
from dsd_node.node_config import NodeConfig
from dsd_node.node_status import NodeStatus
from dsd_node.reachability.windows_firewall import Outcome, check_windows

MDNS_GROUP = ("224.0.0.251", 5353)
EMPTY_QUERY = bytes(12)
"""A DNS message without a question, which no machine answers."""
MACOS_ALLOWED = "this terminal may use the Local Network; a service needs its own permission, which its node tests"
PROBE_ROUNDS = 30.0
"""Gossip rounds between two probes by a node. The network may come up after it, and the user may answer a prompt later."""


def check_system_firewall(port: int, platform: str = sys.platform, *, has_service: bool = False) -> list[Outcome]:
    """Run the checks of this platform, for a node on TCP port `port`. It blocks."""
    if platform == "darwin":
        return [(False, describe_problem(Reason.LOCAL_NETWORK)) if is_local_network_denied() else (True, MACOS_ALLOWED)]
    return check_windows(port, has_service=has_service) if platform == "win32" else []


async def watch_local_network(config: NodeConfig, status: NodeStatus, platform: str = sys.platform) -> None:
    """Report while macOS denies this node the LAN. It grants that by who started a process, so `doctor` cannot test it."""
    while platform == "darwin" and config.discovers_on_lan:
        if not await asyncio.to_thread(is_local_network_denied):
            if status.problem == Reason.LOCAL_NETWORK:
                status.clear_problem()
        elif status.problem in ("", Reason.FIREWALL):  # The denial makes other machines look closed.
            status.report_problem(Reason.LOCAL_NETWORK, describe_problem(Reason.LOCAL_NETWORK))
        await asyncio.sleep(PROBE_ROUNDS * config.round_seconds)


def is_local_network_denied() -> bool:
    """Send one empty mDNS query. Without the permission, macOS fails it with "No route to host" (Apple's TN3179)."""
    host = next((host for host in local_hosts() if ":" not in host), None)
    with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            if host is not None:
                probe.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton(host))
                probe.sendto(EMPTY_QUERY, MDNS_GROUP)
        except OSError as error:
            return error.errno == errno.EHOSTUNREACH
    return False
