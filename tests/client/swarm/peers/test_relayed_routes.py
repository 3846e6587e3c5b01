"""Routing between relayed stages."""

from dataclasses import replace

from dsd_client.swarm.peers.pipeline_choice import select_pipeline
from dsd_core.address import Address
from dsd_core.wire.v1 import stage_pb2
from tests.client.swarm.peers.test_routes import PEERS, record, stage
from tests.conftest import LAYERS

FIRST, LAST = range(2), range(2, LAYERS)


def described(name, layers, *, relay_round_trip=None, round_trip=0.01, **round_trips):
    found = stage(layers, replace(record(PEERS[name], **round_trips), relay_round_trip=relay_round_trip or 0.0), round_trip)
    found.description.num_layers = LAYERS
    found.description.dtype = stage_pb2.DATA_TYPE_FLOAT32
    return found if relay_round_trip is None else replace(found, relays=(Address("203.0.113.1", 4100),))


def test_an_unmeasured_hop_into_a_relayed_stage_includes_the_relay():
    first, relayed = described("a", FIRST), described("b", LAST, relay_round_trip=0.1)
    direct = described("c", LAST, round_trip=0.03)
    assert select_pipeline([first, relayed, direct]) == (first, direct)


def test_a_neighbour_that_was_measured_on_the_lan_is_not_charged_for_its_relay():
    first, relayed = described("a", FIRST, b=0.001), described("b", LAST, relay_round_trip=0.1)
    assert select_pipeline([first, relayed, described("c", LAST, round_trip=0.03)]) == (first, relayed)
