"""The README's chart shows the results in BENCHMARKS.md."""

import re

import pytest

from benchmarks import chart

TABLE = """
| setup | test bed | TPOT, ms: RPC | DSD | DSD's relative speed | TTFT, s: RPC | DSD | DSD's relative speed |
|---|---|---|---|---|---|---|---|
| Two PCs | real | 50 | 40 | 1.25 (1.00 to 1.50) | 6 | 2 | 3.0 (2.0 to 4.0) |
"""


def texts(svg):
    return re.findall(r"<text[^>]*>([^<]*)</text>", svg.read_text())


def test_a_ratios_interval_becomes_one_of_dsds_rate_or_wait():
    [row] = chart.read_rows(TABLE)
    rate, wait = chart.Bars.of_rate(row.tpot), chart.Bars.of_wait(row.ttft)
    assert (rate.rpc, rate.dsd, *rate.interval) == pytest.approx((20, 25, 20, 30))
    assert (wait.rpc, wait.dsd, *wait.interval) == pytest.approx((6, 2, 1.5, 3))
    assert (rate.verdict, wait.verdict) == ("1.25 times as fast: a tie", "3.0 times as fast")


def test_each_published_ratio_is_that_of_its_times():
    for row in chart.read_rows(chart.PAGE.read_text()):
        for times in (row.tpot, row.ttft):
            assert times.speed == pytest.approx(times.rpc_seconds / times.dsd_seconds, rel=0.02)
            assert times.low < times.speed < times.high


def test_the_committed_chart_has_every_row_of_the_results():
    """If it fails, run `python -m benchmarks chart`."""
    rows, shown = chart.read_rows(chart.PAGE.read_text()), texts(chart.CHART)
    assert {row.test_bed for row in rows} == chart.PANELS.keys()
    verdicts = [text.partition("(")[2].removesuffix(")") for text in shown if "times as fast" in text]
    assert sorted(verdicts) == sorted(times.verdict for row in rows for times in (row.tpot, row.ttft))
    assert {row.setup for row in rows} <= set(shown)


@pytest.mark.faults("benchmarks")
async def test_the_command_draws_the_committed_chart(tmp_path):
    await chart.main(["--out", str(tmp_path / "speed.svg")])
    assert texts(tmp_path / "speed.svg") == texts(chart.CHART)
