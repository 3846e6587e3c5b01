"""The planner's figures in docs/MEMORY.md and README.md stay what `python -m benchmarks what_fits` prints."""

import pytest

from benchmarks.placement.what_fits import FIGURES, MEMORY, REPORTS, ROOT, TABLES, main
from testbed.emulation.virtual_gpu.hollow_hub import hub_of_this_process

pytestmark = pytest.mark.faults("depth")

LINES = (ROOT / MEMORY).read_text("utf-8").splitlines()


@pytest.mark.rotating
@pytest.mark.parametrize(("table", "home"), [pytest.param(table, home, id=home) for table in TABLES for home in table.homes])
def test_every_row_is_what_the_plan_says(table, home):
    with hub_of_this_process():
        assert table.row(home) in LINES[LINES.index(table.heading) :]


@pytest.mark.parametrize("passage", FIGURES, ids=["README", "example", "hosts", "reports"])
def test_every_figure_in_the_text_is_what_the_plan_says(passage):
    page = (ROOT / passage.page).read_text("utf-8")
    with hub_of_this_process():
        assert passage.updated(page) == page


@pytest.mark.parametrize("report", REPORTS, ids=lambda report: f"{report.model}-{report.drafts}")
def test_an_estimate_for_weights_in_ram_is_near_the_report_that_the_manual_quotes(report):
    """The estimate assumes DDR4, whereas the reports range from a laptop to PCs that may read their RAM twice as fast."""
    assert f"| {report.tokens_per_second}" in (ROOT / "BENCHMARKS.md").read_text("utf-8")
    with hub_of_this_process():
        assert report.plan.spilled_bytes
        assert 0.55 < report.plan.tokens_per_second / report.tokens_per_second < 1.4


async def test_the_command_prints_the_chosen_cells(capsys):
    await main(["--home", "15.6+11.6", "--model", "gemma"])
    *_, row = capsys.readouterr().out.splitlines()
    assert row.startswith("| `15.6+11.6` | ")
    assert row in LINES
