"""A relay, its nodes and its callers in one process, on loopback."""

import asyncio
import random
import time
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress

import grpc.aio
import pytest

from dsd_core.address import Address
from dsd_core.errors import OutOfCapacity, Refused
from dsd_core.network.banned_peers import BannedPeers
from dsd_core.network.channels import SERVER_OPTIONS
from dsd_core.network.links.paths import RelayAddress, paths_of
from dsd_core.network.punching import history
from dsd_core.network.punching.introduction import INTRODUCTION_BYTES, REQUEST_PREFIX, introduction_from_bytes, name_hash
from dsd_core.network.punching.puncher import NoHole
from dsd_core.network.relaying.forwarding import DIAL_BACK_PREFIX
from dsd_core.network.rpc import shared_channels
from dsd_core.network.rpc.shared_channels import SharedChannels
from dsd_core.network.rpc.stubs import relay_stub
from dsd_core.network.status import errors_of
from dsd_core.network.tls.leaf import relayed_name
from dsd_core.network.transport import Secure
from dsd_core.wire.v1.relay_pb2 import RegisterRequest
from dsd_node.limits.quotas import Limits, Quotas
from dsd_node.metrics import Metrics
from dsd_node.relay import server as relay_server
from dsd_node.relay.limits import RelayConfig
from dsd_node.relay.server import Relay
from dsd_node.rpc.interceptor import Admission
from testbed.emulation.faulty_link import FaultyLink
from testbed.machines.relayed_echo import ANY_PORT, ECHO, relayed_echo
from tests.conftest import CALLER, eventually, time_limit
from tests.node.relay.test_client_hello import openssl_hello
from tests.scale import count

pytestmark = pytest.mark.scaled("core")


def stranger(secret=None):
    return Secure.from_data_dir(None, secret)


class Running:
    """A relay as `dsd-node relay` runs it, and ways to connect to it that end with the test."""

    def __init__(self, stack, address, peer, metrics, withhold):
        self.stack, self.address, self.peer, self.metrics, self.withhold = stack, address, peer, metrics, withhold
        self.path = RelayAddress(address.host, address.port)

    def metric(self, name, **labels):
        return self.metrics._registry.get_sample_value(f"dsd_node_relay_{name}", labels) or 0

    async def node(self):
        """Start an echo node, and return its id and direct address."""
        transport = stranger()
        return transport.peer_id, await self.stack.enter_async_context(relayed_echo(transport, self.address, self.peer))

    async def echo(self, node):
        channel = await self.stack.enter_async_context(CALLER.channel(self.path, node))
        return channel.unary_unary(ECHO)

    async def register(self, transport, swarm=b""):
        """Register without ever dialling back, and return the stream of tickets."""
        channel = await self.stack.enter_async_context(transport.channel(self.address, self.peer))
        tickets = aiter(relay_stub(channel).Register(RegisterRequest(swarm=swarm)))
        with errors_of("the relay"):
            await anext(tickets)
        return tickets

    async def connect(self, greeting, source="127.0.0.1"):
        reader, writer = await asyncio.open_connection(self.address.host, self.address.port, local_addr=(source, 0))
        self.stack.enter_context(closing(writer))
        writer.write(greeting)
        return reader, writer


@asynccontextmanager
async def running(secret=None, swarm=b"", **limits):
    transport, metrics = stranger(secret), Metrics()
    relay = Relay(transport, swarm, RelayConfig(**limits), metrics)
    server = grpc.aio.server(options=SERVER_OPTIONS, interceptors=[Admission(transport, Quotas(Limits()), BannedPeers(None))])
    relay.add_to(server)
    internal = Address(ANY_PORT.host, transport.listen(server, ANY_PORT))
    await server.start()
    async with AsyncExitStack() as stack:
        stack.push_async_callback(server.stop, None)
        await stack.enter_async_context(relay.in_front_of(internal, ANY_PORT))
        yield Running(stack, Address(ANY_PORT.host, relay.port), transport.peer_id, metrics, relay.withhold)


async def assert_closed(reader):
    with suppress(ConnectionError):
        assert await asyncio.wait_for(reader.read(), 15) == b""


async def test_a_relay_at_its_traffic_limit_drops_its_nodes_and_refuses_new_ones_until_that_ends():
    async with running() as relay, time_limit(10):
        tickets = await relay.register(stranger())
        relay.withhold(is_withheld=True)
        assert await anext(tickets, None) is None
        with pytest.raises(Refused, match="does not relay"):
            await relay.register(stranger())
        relay.withhold(is_withheld=False)
        node, _ = await relay.node()
        assert await (await relay.echo(node))(b"again") == b"again"


async def test_calls_pass_unchanged_and_the_relay_sees_only_ciphertext(monkeypatch):
    payload = random.Random(0).randbytes(1 << 20) + b"a secret prompt"
    seen = bytearray()
    monkeypatch.setattr(FaultyLink, "on_the_way", lambda self, data, way: seen.extend(data) or data)
    async with running(megabits=1000) as relay, FaultyLink(relay.address) as tap:
        node, _ = await relay.node()
        async with CALLER.channel(RelayAddress(tap.address.host, tap.address.port), node) as channel:
            assert await channel.unary_unary(ECHO)(payload) == payload
        assert relay.metric("bytes_total") > 2 * len(payload)
        assert node.encode() in seen
        assert b"secret" not in seen


async def test_an_altered_byte_fails_the_call():
    async with running() as relay, FaultyLink(relay.address) as link:
        node, _ = await relay.node()
        async with CALLER.channel(RelayAddress(link.address.host, link.address.port), node) as channel:
            await channel.unary_unary(ECHO)(b"first")
            link.corrupt(100)
            with pytest.raises(grpc.aio.AioRpcError):
                await channel.unary_unary(ECHO)(b"second", timeout=15)


@pytest.mark.parametrize(
    ("greeting", "reason"),
    [
        (b"GET / HTTP/1.1\r\n\r\n", "malformed"),
        (DIAL_BACK_PREFIX + bytes(16), "malformed"),
        (openssl_hello(relayed_name(CALLER.peer_id)), "unknown_peer"),
        (openssl_hello("localhost"), "unknown_peer"),
        (openssl_hello(None), "unknown_peer"),
    ],
    ids=["not TLS", "guessed ticket", "unknown peer", "host name", "no name"],
)
async def test_a_bad_greeting_is_refused_and_other_calls_go_on(greeting, reason):
    async with running() as relay:
        echo = await relay.echo((await relay.node())[0])
        await echo(b"before")
        await assert_closed((await relay.connect(greeting))[0])
        assert relay.metric("refusals_total", reason=reason) == 1
        assert await echo(b"after") == b"after"


async def test_a_trickled_hello_and_a_node_that_never_dials_back_time_out(monkeypatch):
    async with running() as relay:
        await relay.register(silent := stranger())
        monkeypatch.setattr(relay_server, "CONNECT_SECONDS", 0.2)
        hello = openssl_hello(relayed_name(silent.peer_id))
        _, writer = await relay.connect(b"")
        for byte in hello[:-1]:  # Each byte is in time; the deadline is for the whole.
            if relay.metric("refusals_total", reason="timeout"):
                break
            writer.write(bytes([byte]))
            await asyncio.sleep(0.02)
        assert relay.metric("refusals_total", reason="timeout") == 1
        await assert_closed((await relay.connect(hello))[0])
        assert relay.metric("refusals_total", reason="timeout") == 2


async def test_endless_hellos_cannot_lock_others_out(monkeypatch):
    monkeypatch.setattr(relay_server, "MAX_HANDSHAKES", 6)
    monkeypatch.setattr(relay_server, "MAX_HANDSHAKES_PER_HOST", 4)
    async with running() as relay:
        node, _ = await relay.node()
        for source in ("127.0.0.2", "127.0.0.3"):
            for _ in range(6):
                await relay.connect(b"\x16\x03\x01\x10\x00", source)
        await eventually(lambda: relay.metric("refusals_total", reason="limit") == 4)
        assert await (await relay.echo(node))(b"hello") == b"hello"


async def test_one_host_cannot_register_a_thousand_names():
    async with running(nodes=256) as relay:
        echo = await relay.echo((await relay.node())[0])
        refused, names = 0, count(20, 1000)
        for _ in range(names):
            async with AsyncExitStack() as attempt:
                attempt_relay = Running(attempt, relay.address, relay.peer, relay.metrics, relay.withhold)
                try:
                    tickets = await attempt_relay.register(stranger())
                except OutOfCapacity as refusal:
                    refused += "8 nodes from one host" in str(refusal)
                else:
                    relay.stack.push_async_exit(attempt.pop_all())
                    relay.stack.callback(id, tickets)  # A collected stream would end its registration.
        assert (relay.metric("nodes"), refused) == (8, names - 7)
        assert await echo(b"hello") == b"hello"


async def test_registering_again_replaces_only_the_same_keys_registration():
    async with running(nodes=2) as relay:
        victim, _ = await relay.node()
        old = await relay.register(other := stranger())
        new = await relay.register(other)
        assert [ticket async for ticket in old] == []
        with pytest.raises(OutOfCapacity, match="limit of 2 nodes"):
            await relay.register(stranger())
        assert await (await relay.echo(victim))(b"hello") == b"hello"
        await relay.connect(openssl_hello(relayed_name(other.peer_id)), "127.0.0.9")
        assert (await anext(new)).caller_host == "127.0.0.9", "it was not told of the victim's caller"


async def test_a_ticket_works_once():
    async with running() as relay:
        tickets = await relay.register(node := stranger())
        hello = openssl_hello(relayed_name(node.peer_id))
        await relay.connect(hello)
        greeting = DIAL_BACK_PREFIX + (await anext(tickets)).ticket
        assert await (await relay.connect(greeting))[0].readexactly(len(hello)) == hello
        await assert_closed((await relay.connect(greeting))[0])


async def test_callers_are_disconnected_when_their_node_registers_from_elsewhere():
    async with running() as relay:
        tickets = await relay.register(node := stranger())
        caller, _ = await relay.connect(hello := openssl_hello(relayed_name(node.peer_id)))
        await (await relay.connect(DIAL_BACK_PREFIX + (await anext(tickets)).ticket))[0].readexactly(len(hello))
        assert await relay.register(node)
        await assert_closed(caller)


async def test_only_members_of_its_swarm_register():
    secret = bytes(range(32))
    async with running(secret, b"ours") as relay:
        for transport, swarm in ((stranger(), b"ours"), (stranger(bytes(32)), b"ours"), (stranger(secret), b"theirs")):
            with pytest.raises(Refused):
                await relay.register(transport, swarm)
        assert await relay.register(stranger(secret), b"ours")
    async with running(nodes=0) as relay:
        with pytest.raises(Refused, match="does not relay"):
            await relay.register(stranger())


async def test_connections_are_limited_per_caller_and_per_node(monkeypatch):
    monkeypatch.setattr(relay_server, "MAX_CONNECTIONS_PER_NODE", 3)
    async with running(connections_per_pair=2) as relay:
        tickets = await relay.register(node := stranger())
        hello = openssl_hello(relayed_name(node.peer_id))
        for source, is_admitted in (("2", True), ("2", True), ("2", False), ("3", True), ("4", False)):
            reader, _ = await relay.connect(hello, f"127.0.0.{source}")
            await (anext(tickets) if is_admitted else assert_closed(reader))
        assert relay.metric("refusals_total", reason="limit") == 2


async def test_a_node_that_stops_reading_applies_backpressure_to_its_caller():
    async with running(megabits=1e5) as relay:
        tickets = await relay.register(node := stranger())
        _, caller = await relay.connect(openssl_hello(relayed_name(node.peer_id)))
        await relay.connect(DIAL_BACK_PREFIX + (await anext(tickets)).ticket)
        caller.write(bytes(64 << 20))
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(caller.drain(), 0.5)
        assert relay.metric("bytes_total") < 16 << 20
        caller.transport.abort()


async def test_a_dead_relay_is_replaced_and_a_direct_path_replaces_both(monkeypatch):
    monkeypatch.setattr(shared_channels, "DIRECT_RETRY_SECONDS", 0.05)
    async with running() as relay:
        node, local = await relay.node()
        async with FaultyLink(local) as direct, FaultyLink(relay.address) as first, FaultyLink(relay.address) as second:
            pool, paths = SharedChannels(CALLER), paths_of([direct.address], [first.address, second.address])
            relay.stack.push_async_callback(pool.close)

            async def path_used():
                shared = await pool.shortest(paths, node)
                with suppress(grpc.aio.AioRpcError), shared as channel:
                    await channel.unary_unary(ECHO)(b"")
                    return "relayed" if shared.is_relayed else "direct"

            direct.cut()
            second.cut()
            assert await path_used() == "relayed"
            first.cut()
            await second.mend()
            async with time_limit(15):
                while await path_used() != "relayed":  # noqa: ASYNC110
                    await asyncio.sleep(0.02)
                await direct.mend()
                while await path_used() != "direct":  # noqa: ASYNC110
                    await asyncio.sleep(0.02)


async def test_concurrent_sessions_spread_over_a_nodes_relays():
    async with running() as relay, FaultyLink(relay.address) as first, FaultyLink(relay.address) as second:
        node, _ = await relay.node()
        pool, paths = SharedChannels(CALLER), paths_of([], [first.address, second.address])
        relay.stack.push_async_callback(pool.close)
        relay.stack.enter_context(busy := await pool.shortest(paths, node))
        async with time_limit(15):
            while await pool.shortest(paths, node) is busy:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        used = [busy.address]
        for _ in range(5):
            relay.stack.enter_context(shared := await pool.shortest(paths, node))
            used.append(shared.address)
        assert [used.count(path) for path in paths] == [3, 3]


def introduction_request(node):
    return REQUEST_PREFIX + name_hash(relayed_name(node.peer_id))


async def introduced(reader):
    return introduction_from_bytes(await asyncio.wait_for(reader.readexactly(INTRODUCTION_BYTES), 15))


async def test_an_introduction_tells_each_end_the_others_address_and_forwards_nothing():
    async with running() as relay:
        tickets = await relay.register(node := stranger())
        caller = await relay.connect(introduction_request(node), "127.0.0.2")
        announced = await anext(tickets)
        assert announced.is_introduction
        called = await relay.connect(DIAL_BACK_PREFIX + announced.ticket, "127.0.0.3")
        assert await introduced(caller[0]) == Address(*called[1].get_extra_info("sockname"))
        assert await introduced(called[0]) == Address(*caller[1].get_extra_info("sockname"))
        for _, writer in (caller, called):
            writer.write(b"more")
        for reader, _ in (caller, called):
            await assert_closed(reader)


async def test_an_unknown_node_and_a_neighbour_are_not_introduced():
    async with running() as relay:
        assert await introduced((await relay.connect(introduction_request(stranger())))[0]) is None

        tickets = await relay.register(neighbour := stranger())
        caller, _ = await relay.connect(introduction_request(neighbour))
        called, _ = await relay.connect(DIAL_BACK_PREFIX + (await anext(tickets)).ticket)
        assert [await introduced(caller), await introduced(called)] == [None, None]


async def test_no_call_waits_for_a_first_attempt_to_punch_and_failures_back_off(monkeypatch):
    caller, attempts, gives_up = stranger(), [], asyncio.Event()

    async def call(relay, peer, greeting):
        attempts.append(peer)
        await gives_up.wait()
        raise NoHole("a symmetric NAT")

    monkeypatch.setattr(caller.links.puncher, "call", call)
    monkeypatch.setattr(history, "FIRST_RETRY_SECONDS", 600.0)
    async with running() as relay:
        node, _ = await relay.node()
        pool, paths = SharedChannels(caller), paths_of([], [relay.address, Address("localhost", relay.address.port)])
        relay.stack.push_async_callback(pool.close)
        assert (await pool.shortest(paths, node)).is_relayed
        await eventually(lambda: attempts)
        assert caller.links.is_relayed == {node: True}
        gives_up.set()
        await eventually(lambda: not caller.links.puncher.history.is_due(node, time.monotonic()))
        for _ in range(10):
            assert (await pool.shortest(paths, node, is_patient=True)).is_relayed
        assert attempts == [node]
