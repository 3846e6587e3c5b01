"""The tables of machines and models in docs/SIZING.md stay what `python -m benchmarks what_fits` prints."""

from pathlib import Path

import pytest

from benchmarks.placement.what_fits import TABLES, main
from testbed.emulation.virtual_gpu.hollow_hub import hub_of_this_process

pytestmark = pytest.mark.faults("depth")

LINES = (Path(__file__).parents[2] / "docs/SIZING.md").read_text("utf-8").splitlines()


@pytest.mark.rotating
@pytest.mark.parametrize(("table", "home"), [pytest.param(table, home, id=home) for table in TABLES for home in table.homes])
def test_every_row_is_what_the_plan_says(table, home):
    with hub_of_this_process():
        assert table.row(home) in LINES[LINES.index(table.heading) :]


async def test_the_command_prints_the_chosen_cells(capsys):
    await main(["--home", "16+12", "--model", "27b"])
    *_, row = capsys.readouterr().out.splitlines()
    assert row.startswith("| `16+12` | GPU, ")
    assert any(line.startswith(row) for line in LINES)
