"""The measurement of a link's bandwidth, and the format that a joining node adopts."""

import asyncio
from dataclasses import replace

import pytest

from dsd_core.errors import PeerLost
from dsd_core.network.identity import Identity
from dsd_core.system.tasks import in_background
from dsd_core.wire.bandwidth import bandwidths_from_wire
from dsd_core.wire.v1 import stage_pb2
from dsd_node.membership.activations_choice import ActivationsChoice
from dsd_node.stage import bandwidth
from dsd_node.stage.bandwidth import BandwidthMeter, estimate_bandwidth
from testbed.simulation.world import simulated
from tests.conftest import eventually
from tests.core.membership.conftest import HOLDING, record_of


@pytest.mark.parametrize(("rate", "max_sent"), [(125e3, 32 << 10), (1.25e6, 700 << 10), (50e6, 3 << 20)])
async def test_probes_find_the_bandwidth_and_stay_small_on_a_slow_link(rate, max_sent):
    sent = []

    async def time_call(nbytes):
        sent.append(nbytes)
        slow_start = 0.3 * (sent.count(nbytes) == 1)
        return 0.04 + nbytes / rate + slow_start

    assert await estimate_bandwidth(time_call) == pytest.approx(rate)
    assert sum(sent[3:]) <= max_sent


class FakeUplink:
    """Striped links whose probes end when the test says so."""

    def __init__(self):
        self.probes, self.live = [], None

    async def probe(self, paths, peer):
        self.probes.append(asyncio.get_running_loop().create_future())
        return await self.probes[-1]

    def bandwidth(self, peer):
        return self.live


@simulated
async def test_a_probe_gives_way_to_a_request_and_frames_keep_its_figure_current():
    uplink, requests = FakeUplink(), []
    meter = BandwidthMeter(None, uplink)
    async with in_background(meter.run(lambda: {"peer": ()}, lambda: not requests)):
        await eventually(lambda: uplink.probes)
        requests.append("request")
        await eventually(uplink.probes[0].cancelled)
        assert meter.bandwidths == {}
        requests.clear()
        await eventually(lambda: len(uplink.probes) == 2)
        uplink.probes[1].set_result(2.5e6)
        await eventually(lambda: meter.bandwidths == {"peer": 2.5e6})
        uplink.live = 0.25e6
        assert meter.bandwidths == {"peer": 0.25e6}


@simulated
async def test_a_link_whose_frames_were_slow_is_soon_probed_again_and_only_once():
    uplink = FakeUplink()
    meter = BandwidthMeter(None, uplink)
    async with in_background(meter.run(lambda: {"peer": ()}, lambda: True)):
        for probes, (measured, live) in enumerate([(40e6, 3e6), (4e6, 3e6)], start=1):
            await eventually(lambda probes=probes: len(uplink.probes) == probes, 2 * bandwidth.FALLEN_REFRESH_SECONDS)
            uplink.probes[-1].set_result(measured)
            meter.on_session((), "peer")
            uplink.live = live
        await asyncio.sleep(2 * bandwidth.FALLEN_REFRESH_SECONDS)
        assert len(uplink.probes) == 2


@pytest.mark.parametrize("fails", [False, True], ids=["rerouted", "failed"])
@simulated
async def test_a_doubtful_probe_is_repeated_while_the_link_is_new_and_then_only_after_a_request(fails):
    probes, requests, uplink = [], [], FakeUplink()

    async def probe(paths, peer):
        probes.append(paths)
        if fails:
            raise PeerLost("it went away")
        return 1e6

    uplink.probe = probe
    meter = BandwidthMeter(None, uplink)
    async with in_background(meter.run(lambda: {"peer": () if fails else (len(probes),)}, lambda: not requests)):
        for seconds in (bandwidth.NEW_LINK_SECONDS, 2 * bandwidth.USED_REFRESH_SECONDS):
            await asyncio.sleep(seconds)
            assert len(probes) == 3
        requests.append("request")
        await asyncio.sleep(1)
        requests.clear()
        await asyncio.sleep(1)
        assert len(probes) == 4


@pytest.mark.parametrize(("peers", "rates"), [([b"a"], []), ([b"a"], [0]), ([bytes([n]) for n in range(17)], [1] * 17)])
def test_malformed_bandwidths_are_ignored(peers, rates):
    assert bandwidths_from_wire(stage_pb2.DescribeResponse(downstream_peers=peers, downstream_bandwidths=rates)) == {}


def records(*formats):
    return [record_of(Identity.ephemeral(), holding=replace(HOLDING, activations=each)) for each in formats]


def test_a_founder_defaults_to_following_the_link():
    assert ActivationsChoice(None, HOLDING, list, joins=False).current() == "auto"


def test_a_joining_node_adopts_the_swarms_format_once():
    swarm = []
    choice = ActivationsChoice(None, HOLDING, lambda: swarm, joins=True)
    assert choice.current() is None
    swarm += records("bf16", "bf16", "rot8", "")
    assert choice.current() == "bf16"
    swarm += records("rot8", "rot8")
    assert choice.current() == "bf16"


def test_the_operators_format_wins_with_a_warning(caplog):
    assert ActivationsChoice("fp32", HOLDING, lambda: records("rot8"), joins=True).current() == "exact"
    assert "the swarm uses --activations rot8" in caplog.text


@pytest.mark.parametrize("said", ["auto", "exact", "rot5"])
def test_a_joining_node_adopts_the_setting_of_its_swarm(said):
    assert ActivationsChoice(None, HOLDING, lambda: records(said), joins=True).current() == said
