"""The ratios that `table1` derives from its measurements."""

import pytest

from benchmarks.papers.table1 import ROWS
from dsd_client.cli.bench.comparison import Comparison
from dsd_client.cli.bench.modes import BLOCKING, DSI, OFF
from dsd_client.cli.bench.papers_report import DsiSpeedups, dsi_bound_ms
from tests.client.cli.bench.test_comparison import answer


def test_table1_speedup_charges_si_a_forward_pass_per_rejection() -> None:
    """SI costs 10 ms a token plus 30 ms for every second token, so 25 ms; DSI costs 5 ms. Correction tokens, half of all, do
    not count, which gives 50 ms and 10 ms.
    """
    tpots = {"off": 0.030, "blocking": 0.010, "DSI": 0.005}
    answers = {mode: [[answer(99 * tpot, tuple(range(100)), accepted=50, rejections=50)]] for mode, tpot in tpots.items()}
    comparison = Comparison()
    comparison.fill([OFF, BLOCKING, DSI], ["a prompt"], answers)
    found = DsiSpeedups.of(comparison)
    assert (found.plain.value, found.clean.value, found.charged.value) == pytest.approx((6.0, 2.0, 5.0))
    assert dsi_bound_ms(8.0, 2.0, 0.5) == 5.0


def test_table1_rows_have_the_published_speedups() -> None:
    assert len(ROWS) == 10
    assert [row.published for row in ROWS] == [1.47, 1.41, 1.29, 1.70, 1.92, 1.66, 1.41, 1.37, 1.39, 1.60]
