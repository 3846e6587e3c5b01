"""The README's chart shows the results in BENCHMARKS.md."""

import re

import pytest

from benchmarks import chart


def texts(svg):
    return re.findall(r"<text[^>]*>([^<]*)</text>", svg.read_text())


def test_the_committed_chart_has_every_row_of_the_results():
    """If it fails, run `python -m benchmarks chart`."""
    rows, shown = chart.read_rows(chart.PAGE.read_text()), texts(chart.CHART)
    assert {row.computation for row in rows} == chart.PANELS.keys()
    assert [text for text in shown if "times RPC" in text] == [row.label for row in rows]
    assert {row.setting for row in rows} <= set(shown)


@pytest.mark.faults("benchmarks")
async def test_the_command_draws_the_committed_chart(tmp_path):
    await chart.main(["--out", str(tmp_path / "speed.svg")])
    assert texts(tmp_path / "speed.svg") == texts(chart.CHART)
