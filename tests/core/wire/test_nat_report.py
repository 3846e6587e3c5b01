import math
import random

import pytest

from dsd_core.membership.ids import HANDLE_BYTES
from dsd_core.membership.nat_report import MAX_REPORTED_PEERS, NatReport, Saturation
from dsd_core.wire.record_fields import nat_report_from_bytes, nat_report_to_bytes
from tests.scale import count

pytestmark = pytest.mark.scaled("core")


def random_report(rng):
    direct, relayed = (tuple(rng.randbytes(HANDLE_BYTES) for _ in range(rng.randrange(5))) for _ in range(2))
    return NatReport(direct, relayed, rng.choice([None, Saturation(rng.randrange(1, 1 << 16), rng.uniform(0.1, 1000))]))


def test_a_report_survives_the_round_trip_and_an_empty_one_takes_no_bytes():
    rng = random.Random(0)
    assert nat_report_to_bytes(NatReport()) == b""
    for _ in range(count(200, 10_000)):
        report = random_report(rng)
        assert nat_report_from_bytes(nat_report_to_bytes(report)) == report


def test_damaged_bytes_give_a_valid_report():
    rng = random.Random(1)
    for _ in range(count(1000, 100_000)):
        content = bytearray(nat_report_to_bytes(random_report(rng)) + rng.randbytes(rng.choice([0, 0, 3])))
        for _ in range(rng.randrange(4) if content else 0):
            content[rng.randrange(len(content))] = rng.randrange(256)
        report = nat_report_from_bytes(bytes(content))
        assert {len(handle) for handle in report.direct + report.relayed} <= {HANDLE_BYTES}
        assert max(len(report.direct), len(report.relayed)) <= MAX_REPORTED_PEERS
        assert not report.saturation or (0 < report.saturation.port < 1 << 16 and 0 < report.saturation.megabits < math.inf)


@pytest.mark.parametrize("saturation", [Saturation(0, 20), Saturation(70_000, 20), Saturation(1, math.nan), Saturation(1, -1)])
def test_an_impossible_saturation_is_left_out(saturation):
    assert nat_report_from_bytes(nat_report_to_bytes(NatReport(saturation=saturation))) == NatReport()
