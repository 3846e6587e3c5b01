"""The chart in BENCHMARKS.md shows that page's results."""

import re

import pytest

from benchmarks import chart

TABLE = """
| setup | test bed | TPOT, ms: RPC | DSD | speed | TTFT, s: RPC | DSD | speed | whole turn, s: RPC | DSD | speed |
|---|---|---|---|---|---|---|---|---|---|---|
| Two PCs | real | 50 | 40 | a tie: 1.25 (1.00 to 1.50) | 6 | 2 | 3.0 (2.0 to 4.0) | 11 | 6 | 1.83 (1.70 to 1.96) |
"""


def texts(svg):
    return re.findall(r"<text[^>]*>([^<]*)</text>", svg.read_text())


def test_a_ratios_interval_becomes_one_of_dsds_rate_or_wait():
    [row] = chart.read_rows(TABLE)
    rate, wait = chart.Bars.of_rate(row.tpot), chart.Bars.of_wait(row.ttft)
    assert (rate.rpc, rate.dsd, *rate.interval) == pytest.approx((20, 25, 20, 30))
    assert (wait.rpc, wait.dsd, *wait.interval) == pytest.approx((6, 2, 1.5, 3))
    assert (rate.verdict, wait.verdict) == ("a tie", "3.0x as fast")
    assert (row.turn.rpc_seconds, row.turn.dsd_seconds, row.turn.verdict) == (11, 6, "1.83x as fast")


def test_each_published_ratio_is_that_of_its_times():
    for row in chart.read_rows(chart.PAGE.read_text()):
        for times in (row.tpot, row.ttft, row.turn):
            assert times.speed == pytest.approx(times.rpc_seconds / times.dsd_seconds, rel=0.02)
            assert times.low < times.speed < times.high


def test_the_table_calls_a_ratio_a_tie_exactly_if_its_interval_includes_one():
    page = chart.PAGE.read_text()
    table = page[page.index(chart.HEADER) :].partition("\n\n")[0]
    called_ties = [bool(label) for label in re.findall(r"(a tie: )?[\d.]+ \([\d.]+ to [\d.]+\)", table)]
    assert called_ties == [times.is_tie for row in chart.read_rows(page) for times in (row.tpot, row.ttft, row.turn)]


def test_the_committed_chart_has_every_row_of_the_results():
    """If it fails, run `python -m benchmarks chart`."""
    rows, shown = chart.read_rows(chart.PAGE.read_text()), texts(chart.CHART)
    assert {row.test_bed for row in rows} == chart.PANELS.keys()
    verdicts = [text.partition("(")[2].removesuffix(")") for text in shown if text.endswith(("as fast)", "a tie)"))]
    assert sorted(verdicts) == sorted(times.verdict for row in rows for times in (row.tpot, row.ttft, row.turn))
    assert {row.setup for row in rows} <= set(shown)


@pytest.mark.faults("benchmarks")
async def test_the_command_draws_the_committed_chart(tmp_path):
    await chart.main(["--out", str(tmp_path / "speed.svg")])
    assert texts(tmp_path / "speed.svg") == texts(chart.CHART)
