"""A channel that another task has closed is never touched again."""

import re
from pathlib import Path

import grpc.aio
import pytest

from dsd_core.errors import PeerLost
from dsd_core.network.channels import settled, wait_for_disconnect
from dsd_core.network.rpc import stubs
from dsd_core.wire.v1 import stage_pb2

ROOT = Path(__file__).parents[3]
CONSTRUCTORS = [value for name, value in vars(stubs).items() if re.fullmatch(r"[a-z]+_stub", name)]


class Untouchable:
    def __getattr__(self, name):
        raise AssertionError(f"the channel's {name} was used")


@pytest.fixture
async def channel():
    async with grpc.aio.insecure_channel("127.0.0.1:0") as channel:
        yield channel


@pytest.mark.parametrize("make_stub", CONSTRUCTORS)
def test_making_a_stub_does_not_touch_its_channel(make_stub):
    assert vars(make_stub(Untouchable()))


@pytest.mark.parametrize("make_stub", CONSTRUCTORS)
async def test_every_call_on_a_closed_channel_raises_peer_lost(make_stub, channel):
    earlier = make_stub(channel)
    await channel.close()
    for method in [*vars(earlier).values(), *vars(make_stub(channel)).values()]:
        with pytest.raises(PeerLost, match="was given up"):
            method(stage_pb2.DescribeRequest())


async def test_a_wait_on_a_closed_channel_ends_without_an_error(channel):
    await channel.close()
    await wait_for_disconnect(channel)
    await settled(channel, 60.0)
    assert channel.get_state() is grpc.ChannelConnectivity.SHUTDOWN


def test_only_one_module_makes_stubs():
    sources = [path for path in ROOT.glob("dsd_*/**/*.py") if not path.name.endswith("_pb2_grpc.py")]
    making = re.compile(r"_pb2_grpc\.\w+Stub\b|channel\.(unary|stream)_(unary|stream)\(")
    assert [path.name for path in sources if making.search(path.read_text("utf-8"))] == ["stubs.py"]
