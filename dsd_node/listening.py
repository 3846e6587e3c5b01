"""The listen address and the advertised addresses of a node."""

import logging
from functools import partial

import grpc.aio

from dsd_core.address import Address
from dsd_core.errors import AddressInUse
from dsd_core.network.links.local_host import require_local
from dsd_core.network.transport import Transport
from dsd_node.node_config import NodeConfig
from dsd_node.node_status import NodeStatus
from dsd_node.reachability.hosts import advertised_addresses, local_addresses

log = logging.getLogger(__name__)


async def wait_for_addresses(config: NodeConfig, status: NodeStatus) -> None:
    """With --wait, return once this machine has the hosts that the node will listen on."""
    for address in (config.listen, config.metrics):
        if config.wait and address and not address.is_unspecified:
            await status.retry(partial(require_local, address.host))


def bind(server: grpc.aio.Server, ends: Transport, listen: Address) -> int:
    """Bind `server` to `listen` and return the port. Raises AddressInUse if binding fails."""
    try:
        port = ends.listen(server, listen)
    except RuntimeError:
        port = 0
    if port == 0:
        raise AddressInUse(f"cannot listen on {listen}", "the port is in use or the host is not local: try another address")
    return port


def addresses_of(config: NodeConfig, port: int) -> tuple[Address, ...]:
    """Return the addresses to advertise to peers, the preferred one first."""
    bound = Address(config.listen.host, port)
    found = advertised_addresses(config.announce, local_addresses(bound))
    if bound.is_unspecified and not config.announce:
        log.warning("advertising %s; if peers reach this machine at another address, set it with --announce", found[0])
    return found
