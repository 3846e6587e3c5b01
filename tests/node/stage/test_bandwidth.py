"""The measurement of a link's bandwidth, and the format that a joining node adopts."""

from dataclasses import replace

import pytest

from dsd_core.network.identity import Identity
from dsd_core.wire.bandwidth import bandwidths_from_wire
from dsd_core.wire.v1 import stage_pb2
from dsd_node.membership.activations_choice import ActivationsChoice
from dsd_node.stage.bandwidth import estimate_bandwidth
from tests.core.membership.conftest import HOLDING, record_of


@pytest.mark.parametrize(("rate", "max_sent"), [(125e3, 32 << 10), (1.25e6, 700 << 10), (50e6, 3 << 20)])
async def test_probes_find_the_bandwidth_and_stay_small_on_a_slow_link(rate, max_sent):
    sent = []

    async def time_call(nbytes):
        sent.append(nbytes)
        slow_start = 0.3 * (sent.count(nbytes) == 1)
        return 0.04 + nbytes / rate + slow_start

    assert await estimate_bandwidth(time_call) == pytest.approx(rate)
    assert sum(sent) <= max_sent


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
    swarm += records("bf16", "bf16", "int8", "")
    assert choice.current() == "bf16"
    swarm += records("int8", "int8")
    assert choice.current() == "bf16"


def test_the_operators_format_wins_with_a_warning(caplog):
    assert ActivationsChoice("fp32", HOLDING, lambda: records("int8"), joins=True).current() == "exact"
    assert "the swarm uses --activations int8" in caplog.text
