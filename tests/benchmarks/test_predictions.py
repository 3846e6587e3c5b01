"""The ratios that `table1` derives from its measurements."""

from dataclasses import replace

from benchmarks.papers.table1 import ROWS, speedup
from dsd_client.bench.comparison import Comparison, Figure

FIGURE = Figure(
    mode="",
    ms_per_token=1.0,
    slowest_ms_per_token=1.0,
    fastest_ms_per_token=1.0,
    first_token_ms=1.0,
    acceptance=0.5,
    accepted_per_token=0.5,
    rejections_per_token=0.5,
    wasted_per_token=0.0,
    tokens=100,
    same_text=True,
)


def test_table1_speedup_charges_si_a_forward_pass_per_rejection() -> None:
    """SI costs 10 ms a token plus 30 ms for every second token, so 25 ms; DSI costs 5 ms. Correction tokens, half of all, do
    not count, which gives 50 ms and 10 ms.
    """
    figures = {
        "off": replace(FIGURE, ms_per_token=30.0),
        "blocking": replace(FIGURE, ms_per_token=10.0),
        "DSI": replace(FIGURE, ms_per_token=5.0),
    }
    row = replace(ROWS[0], target_ms=8.0, drafter_ms=2.0, rate=0.5)
    found = speedup(row, Comparison(figures))
    assert (found.plain, found.clean, found.charged) == (6.0, 2.0, 5.0)
    assert found.over_bound == 1.0


def test_table1_rows_have_the_published_speedups() -> None:
    assert len(ROWS) == 10
    assert [row.published for row in ROWS] == [1.47, 1.41, 1.29, 1.70, 1.92, 1.66, 1.41, 1.37, 1.39, 1.60]
