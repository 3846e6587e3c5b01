"""The pool of shared channels is bounded, and never closes a channel in use."""

import asyncio

import grpc
import pytest

from dsd_core.address import Address
from dsd_core.errors import OutOfCapacity, PeerLost
from dsd_core.network.rpc import shared_channels
from dsd_core.network.rpc.shared_channels import SharedChannels
from dsd_core.network.transport import Secure

HERE, THERE, ELSEWHERE = (Address("127.0.0.1", port) for port in (1, 2, 3))
PEER, ANOTHER = (Secure.from_data_dir(None).peer_id for _ in range(2))


@pytest.fixture
def channels(monkeypatch: pytest.MonkeyPatch) -> SharedChannels:
    monkeypatch.setattr(shared_channels, "MAX_CHANNELS", 2)
    return SharedChannels(Secure.from_data_dir(None))


async def test_each_peer_id_at_an_address_gets_its_own_channel(channels: SharedChannels) -> None:
    channel = await channels.to(HERE, PEER)
    assert await channels.to(HERE, PEER) is channel
    assert await channels.to(HERE, ANOTHER) is not channel
    assert not channel.is_closed
    await channels.close()
    assert channel.is_closed


async def test_the_least_recently_requested_channel_is_evicted(channels: SharedChannels) -> None:
    first, second = await channels.to(HERE, PEER), await channels.to(THERE, PEER)
    assert await channels.to(HERE, PEER) is first
    await channels.to(ELSEWHERE, PEER)
    assert (first.is_closed, second.is_closed) == (False, True)
    with pytest.raises(PeerLost, match="was given up"):
        second.__enter__()
    await channels.close()


async def test_a_channel_in_use_is_never_evicted(channels: SharedChannels) -> None:
    first, second = await channels.to(HERE, PEER), await channels.to(HERE, ANOTHER)
    with first as used, first, second:
        with pytest.raises(OutOfCapacity):
            await channels.to(THERE, PEER)
        with first:
            assert await channels.to(HERE, PEER) is first
    with first:
        third = await channels.to(THERE, PEER)
        assert (used.get_state(), second.is_closed, third.is_closed) == (grpc.ChannelConnectivity.IDLE, True, False)
    assert not first.is_used
    await channels.close()


async def test_concurrent_hang_ups_close_every_channel(channels, monkeypatch) -> None:
    close = shared_channels.SharedChannel.close

    async def close_slowly(channel):
        await asyncio.sleep(0)
        await close(channel)

    monkeypatch.setattr(shared_channels.SharedChannel, "close", close_slowly)
    opened = [await channels.to(address, PEER) for address in (HERE, THERE)]
    await asyncio.gather(channels.hang_up(PEER), channels.hang_up(PEER))
    assert all(channel.is_closed for channel in opened)
