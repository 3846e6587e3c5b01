"""The ports of the node and the gateway: the usual ones, or the next free ones."""

import errno
import socket
from collections.abc import Mapping
from dataclasses import dataclass

from dsd_client.__main__ import cli as client_cli
from dsd_core.address import DEFAULT_PORT, Address
from dsd_core.errors import AddressInUse
from dsd_core.local_state.home_files import Setup
from dsd_launcher.saved_setup import chosen
from dsd_node.__main__ import cli as node_cli
from dsd_node.reachability.hosts import default_listen

GATEWAY_PORT = 4180
MAX_TRIED_PORTS = 20


@dataclass(frozen=True, slots=True)
class Ports:
    node: Address
    """The node's --listen."""
    gateway: str
    """The gateway's --port."""
    replaced: Mapping[int, int]
    """The port that is used instead of each usual one that is taken."""


def choose_ports(setup: Setup) -> Ports:
    """Choose the ports. Those that the user chose are kept even if they are taken. Raises AddressInUse or UsageError."""
    listen, port = chosen(setup, node_cli, "listen"), chosen(setup, client_cli, "port")
    free = {usual: free_port(usual) for usual, given in ((DEFAULT_PORT, listen), (GATEWAY_PORT, port)) if given is None}
    host = "0.0.0.0" if setup.seeds.anchor else default_listen(setup.join).host  # A public node admits whoever dials it.
    node = Address(host, free[DEFAULT_PORT]) if listen is None else Address.parse_host(listen)
    replaced = {usual: found for usual, found in free.items() if found != usual}
    return Ports(node, str(free[GATEWAY_PORT]) if port is None else port, replaced)


def second_listen(ports: Ports) -> Address:
    """Return the second node's --listen: the next free port after the first node's, or else any."""
    following = range(ports.node.port + 1, min(ports.node.port + MAX_TRIED_PORTS, 1 << 16))
    free = (port for port in following if str(port) != ports.gateway and not is_taken(port))
    return Address(ports.node.host, next(free, 0))


def free_port(first: int) -> int:
    """Return the first port from `first` on that no program uses. Raises AddressInUse."""
    for port in range(first, first + MAX_TRIED_PORTS):
        if not is_taken(port):
            return port
    raise AddressInUse(f"ports {first} to {first + MAX_TRIED_PORTS - 1} are all in use", "name others with --listen and --port")


def is_taken(port: int) -> bool:
    # On Windows and macOS the wildcard can be bound while a loopback address is taken.
    for family, host in ((socket.AF_INET, ""), (socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1")):
        try:
            socket.create_server((host, port), family=family).close()
        except OSError as error:
            if isinstance(error, PermissionError) or error.errno == errno.EADDRINUSE:  # Hyper-V reserves ranges of ports.
                return True
    return False
