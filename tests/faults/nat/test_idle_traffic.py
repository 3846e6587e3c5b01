"""Measures the traffic of an idle club of real `dsd up` homes. With `-s`, it prints the figures of BENCHMARKS.md."""

import time
from contextlib import closing

import pytest

from tests.faults.nat.idle_club import running_club
from tests.faults.nat.network import internet_or_skip

SETTLING_SECONDS = 240
"""New nodes time their layers once more, and may then move them."""
MEASURED_SECONDS = 180
"""The time includes a renewal of each record, and is six times as long as the routers remember an idle connection."""


@pytest.mark.waits
def test_an_idle_club_is_quiet_and_keeps_its_nat_mappings(tmp_path):
    with closing(internet_or_skip(tmp_path)) as internet, running_club(internet, tmp_path) as club:
        time.sleep(SETTLING_SECONDS)
        printed = [up.output for up in club.ups.values()]
        rates = club.bytes_per_second(MEASURED_SECONDS)
        print(f"bytes per second: {rates}")
        assert rates.pop("guest") <= 1000
        assert max(rates.values()) <= 2000
        assert [up.output for up in club.ups.values()] == printed
        assert "3 + 4 = 7" in club.ask("guest").stdout
