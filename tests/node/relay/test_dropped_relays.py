"""A stage stops using a relay that the next stage no longer lists."""

import asyncio
from contextlib import closing
from types import SimpleNamespace

import pytest

from dsd_core.address import Address
from dsd_core.errors import PeerLost
from dsd_core.membership.record import Reachability
from dsd_core.network.links.paths import paths_of
from dsd_core.network.rpc.shared_channels import SharedChannels
from dsd_core.network.transport import Secure
from dsd_core.system.tasks import cancel_all
from dsd_core.wire.v1 import stage_pb2
from dsd_node.relay.dropped_relays import watch_dropped_relays
from dsd_node.stage.downstream import Downstream
from tests.conftest import eventually

PEER, OTHER = (Secure.from_data_dir(None).peer_id for _ in range(2))
FIRST, SECOND, UNLISTED = (Address("127.0.0.1", port) for port in (1, 2, 3))


async def test_only_the_channel_through_a_dropped_relay_is_closed():
    records = [SimpleNamespace(peer=peer, reachability=Reachability.RELAYED, relays=(FIRST, SECOND)) for peer in (OTHER, PEER)]
    channels = SharedChannels(Secure.from_data_dir(None))
    paths = paths_of([FIRST], [FIRST, SECOND, UNLISTED])
    own, others = [[await channels.to(path, peer) for path in paths] for peer in (PEER, OTHER)]
    watching = asyncio.create_task(watch_dropped_relays(channels, lambda: records, every=0.001))
    try:
        await asyncio.sleep(0)
        records[0].reachability, records[0].relays = Reachability.DIRECT, ()
        records[1].relays = (SECOND,)
        await eventually(lambda: own[1].is_closed)
        assert [channel.is_closed for channel in own + others] == [False, True] + [False] * 6
    finally:
        await cancel_all([watching])
        await channels.close()


async def test_hanging_up_on_a_frozen_path_fails_the_stream_and_cancels_no_task():
    connections = []
    frozen = await asyncio.start_server(lambda reader, writer: connections.append(writer), "127.0.0.1", 0)
    address, channels = Address(*frozen.sockets[0].getsockname()), SharedChannels(Secure.from_data_dir(None))
    with closing(frozen), closing(Downstream(address, await channels.to(address, PEER), bytes(16))) as downstream:
        watching = asyncio.create_task(downstream.watch())
        await eventually(lambda: bool(connections))
        await channels.hang_up(PEER)
        for job in (watching, downstream.send(stage_pb2.Frame())):
            with pytest.raises(PeerLost, match="was given up"):
                await asyncio.wait_for(job, 5)
    for connection in connections:
        connection.close()
