"""The doctor's checks of the way to a node: the firewall, its port, and whether its peers can dial it."""

import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import grpc.aio

from dsd_core.address import Address
from dsd_core.errors import AddressInUse, DsdError, Fault
from dsd_core.membership.ids import PeerId
from dsd_core.membership.record import Reachability
from dsd_core.network.access.founder import founders_invitation
from dsd_core.network.channels import SERVER_OPTIONS
from dsd_core.network.joining.first_contact import one_address_each
from dsd_core.network.links.interfaces import local_hosts
from dsd_core.network.rpc.stubs import peer_stub
from dsd_core.network.seeds import Seeds
from dsd_core.network.status import error_of
from dsd_core.network.tls.certificates import peer_id_at
from dsd_core.network.transport import Secure
from dsd_core.wire.v1 import peer_pb2
from dsd_node.commands.findings import Finding, Level
from dsd_node.listening import bind
from dsd_node.membership.swarm_membership import find_seeds
from dsd_node.node_config import NodeConfig
from dsd_node.reachability.hosts import resolve
from dsd_node.reachability.system_firewall import check_system_firewall
from dsd_node.reachability.trial import ask_running_node, try_paths

CALL_SECONDS = 5.0
"""The timeout in seconds for an RPC to a peer, which may have to dial this machine back first."""
MAX_PEERS_CHECKED = 3
"""The maximum number of peers asked to dial this machine back. More would give the same result."""
MAX_CLOCK_SKEW_SECONDS = 30.0
"""The clock skew in seconds above which `doctor` warns. DSD works without synchronised clocks, but skew makes logs hard to
compare and may affect other programs."""


def check_firewall(listen: Address, *, has_service: bool) -> list[Finding]:
    """Check the system's own blocks. They cannot stop a node on loopback, but `dsd up` on this machine would meet them."""
    levels = {True: Level.OK, None: Level.WARNING, False: Level.WARNING if listen.is_loopback else Level.WRONG}
    outcomes = check_system_firewall(listen.port, has_service=has_service)
    return [Finding("firewall", levels[is_open], says) for is_open, says in outcomes]


async def check_network(config: NodeConfig) -> list[Finding]:
    try:
        seeds = find_seeds(config.join, private=False, data_dir=config.data_dir)
        invitation = founders_invitation(config.data_dir, seeds.secret) or seeds.invitation
        secure = Secure.from_data_dir(config.data_dir, seeds.secret, invitation)
    except DsdError as error:
        return [Finding("identity", Level.WRONG, str(error))]
    found = [Finding("identity", Level.OK, secure.peer_id)]
    async with _listening(config, secure) as (port, problem):
        if port is None:
            return [*found, Finding("port", Level.WRONG, problem)]
        found += [Finding("port", Level.OK, problem or f"{config.listen} is free"), await _tls(config, secure, port)]
        others = await one_address_each(secure, (seed for seed in seeds.peers if seed[1] != secure.peer_id))
        if not others:
            return [*found, Finding("reachable", Level.WARNING, "not checked; name a peer with --join")]
        # A fixed address is right or wrong. Otherwise the node would look for a path itself.
        is_fixed = config.announce is not None or all(address.is_loopback for address, _ in others)
        for address, peer in others[:MAX_PEERS_CHECKED]:
            found += await _peer(config, secure, address, peer, port, dial_back=is_fixed)
        if not is_fixed:
            found.append(await _path(config, secure, seeds, port, is_running=bool(problem)))
    return found


async def _path(config: NodeConfig, secure: Secure, seeds: Seeds, port: int, *, is_running: bool) -> Finding:
    """Report whether peers reach this node directly, through a mapped port or through a relay."""
    try:
        if is_running:
            endpoints, obstacle = await ask_running_node(secure, _local_address(config, port)), ""
        else:
            endpoints, obstacle = await try_paths(config, secure, seeds, port)
    except DsdError as error:
        return Finding("reachable", Level.WRONG, str(error))
    match endpoints.reachability:
        case Reachability.DIRECT | Reachability.MAPPED:
            return Finding("reachable", Level.OK, f"{endpoints.describe()}, on {endpoints.addresses[0]}")
        case Reachability.RELAYED:
            return Finding("reachable", Level.OK, endpoints.describe() + (f": {obstacle}" if obstacle else ""))
        case Reachability.UNREACHABLE:
            return Finding("reachable", Level.WRONG, "your node is unreachable; its log says why")
        case _:
            return Finding("reachable", Level.WARNING, "untested: no peer has answered a dial-back request")


@asynccontextmanager
async def _listening(config: NodeConfig, secure: Secure) -> AsyncIterator[tuple[int | None, str]]:
    """Ensure that a server with our key listens on the configured port: the running node, or else a temporary server.

    Yield the port and a remark, or None and the error message if the port is unavailable.
    """
    server = grpc.aio.server(options=SERVER_OPTIONS)
    try:
        port = bind(server, secure, config.listen)
    except AddressInUse as error:
        running = await _answers_with_our_key(config, secure)
        yield (config.listen.port, f"your node is running at {config.listen}") if running else (None, str(error))
        return
    await server.start()
    try:
        yield port, ""
    finally:
        await server.stop(None)


async def _answers_with_our_key(config: NodeConfig, secure: Secure) -> bool:
    try:
        return await peer_id_at(_local_address(config, config.listen.port)) == secure.peer_id
    except DsdError:
        return False


def _local_address(config: NodeConfig, port: int) -> Address:
    return Address("127.0.0.1" if config.listen.is_unspecified else config.listen.host, port)


async def _tls(config: NodeConfig, secure: Secure, port: int) -> Finding:
    try:
        peer = await peer_id_at(_local_address(config, port))
    except DsdError as error:
        return Finding("TLS", Level.WRONG, f"{error}; a firewall or a proxy of this machine may be in the way")
    if peer != secure.peer_id:
        return Finding("TLS", Level.WRONG, f"{peer} answers at our port; something on this machine intercepts connections")
    return Finding("TLS", Level.OK, "1.3, with our key")


async def _peer(
    config: NodeConfig, secure: Secure, address: Address, known: PeerId | None, port: int, *, dial_back: bool
) -> list[Finding]:
    """Check the RTT and the clock skew to one peer, and optionally whether it can dial this machine back."""
    announced = config.announce or Address(config.listen.host, port)
    try:
        peer = known or await secure.meet(address)
        async with secure.channel(address, peer) as channel:
            await _call(channel, address, 0)  # connect first, so that the RTT excludes the handshake
            round_trip = await measure_round_trip(channel)
            response = await _call(channel, address, announced.port if dial_back else 0)
    except grpc.aio.AioRpcError as failure:
        error = error_of(failure, f"the peer at {address}")
        return [Finding("peer", Level.WARNING if error.fault is Fault.LOAD else Level.WRONG, str(error))]
    except DsdError as error:
        return [Finding("peer", Level.WRONG, str(error))]
    far = Finding("round trip", Level.OK, f"{round_trip * 1000:.1f} ms to {address}")
    found = [far, _clock(response, address)]
    return [*found, await _reached(response, announced, address)] if dial_back else found


async def measure_round_trip(channel: grpc.aio.Channel) -> float:
    """Return the seconds of a call that every peer answers without work."""
    asked_at = time.monotonic()
    await peer_stub(channel).ListPeers(peer_pb2.ListPeersRequest(manifest_hash=b"\0" * 32), timeout=CALL_SECONDS)
    return time.monotonic() - asked_at


async def _call(channel: grpc.aio.Channel, address: Address, port: int) -> peer_pb2.DialBackResponse:
    return await peer_stub(channel).DialBack(peer_pb2.DialBackRequest(port=port), timeout=CALL_SECONDS)


def _clock(response: peer_pb2.DialBackResponse, address: Address) -> Finding:
    ahead = time.time() - response.unix_millis / 1000
    if abs(ahead) > MAX_CLOCK_SKEW_SECONDS:
        says = f"{abs(ahead):.0f} s {'ahead of' if ahead > 0 else 'behind'} {address}; synchronise both clocks with NTP"
        return Finding("clock", Level.WARNING, says)
    return Finding("clock", Level.OK, f"within {MAX_CLOCK_SKEW_SECONDS:.0f} s of {address}")


async def _reached(response: peer_pb2.DialBackResponse, announced: Address, address: Address) -> Finding:
    """Check that the dial-back succeeded, and that the announced host matches the source address that the peer saw."""
    seen = Address(response.host, announced.port)
    if not response.reached:
        if announced.is_loopback and not address.is_loopback:
            says = f"{announced} is a loopback address; listen on 0.0.0.0:{announced.port}"
        else:
            says = f"{address} does not reach us at {seen}; open the port, or forward it in the router"
        return Finding("reachable", Level.WRONG, says)
    if response.host not in await _hosts(announced):
        says = f"at {seen}, but others would dial {announced}; start the node with --announce {seen}"
        return Finding("reachable", Level.WRONG, says)
    return Finding("reachable", Level.OK, f"{address} has dialled {seen} and found us")


async def _hosts(announced: Address) -> set[str]:
    """Resolve the announced host to its IP addresses."""
    if announced.is_unspecified:
        return {*local_hosts(), "127.0.0.1"}
    return set(await resolve(announced))
