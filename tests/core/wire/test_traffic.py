"""The traffic figures of a peer record on the wire."""

import random
from dataclasses import replace

from dsd_core.membership.ids import Handle
from dsd_core.membership.traffic import MAX_DISTANT_PEERS, Traffic
from dsd_core.wire.record_fields import traffic_from_bytes, traffic_to_bytes
from dsd_core.wire.records import record_from_wire, record_to_wire
from tests.core.planning.test_splits import record

TRAFFIC = Traffic({Handle(b"a" * 10): 0.00215, Handle(b"b" * 10): 0.0004}, 0.001, 64.0, has_user=True)


def test_a_record_carries_its_traffic_if_it_has_any():
    plain = record(range(5), memory=700)
    said = replace(plain, placement=replace(plain.placement, traffic=TRAFFIC))
    assert record_from_wire(record_to_wire(said)).placement.traffic == TRAFFIC
    assert record_from_wire(record_to_wire(plain)).placement.traffic is None


def test_a_node_without_any_traffic_still_differs_from_one_that_reports_none():
    assert traffic_from_bytes(traffic_to_bytes(Traffic())) is not None


def test_damaged_traffic_figures_are_ignored_or_bounded():
    draw, valid = random.Random(0), traffic_to_bytes(TRAFFIC)
    for _ in range(500):
        damaged = bytearray(valid * draw.randint(1, 5))
        damaged[draw.randrange(len(damaged))] = draw.randrange(256)
        found = traffic_from_bytes(bytes(damaged[: draw.randint(0, len(damaged))]))
        assert found is None or len(found.row_seconds) <= MAX_DISTANT_PEERS
