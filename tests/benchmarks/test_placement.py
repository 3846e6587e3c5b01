"""The placement benchmarks, at a small size."""

import pytest

from benchmarks.placement import absences, by_hand
from tests.scale import count

pytestmark = pytest.mark.faults("benchmarks")


def rows_of(printed):
    return [[cell.strip() for cell in line.split("│")[1:-1]] for line in printed.splitlines() if line.startswith("│")]


async def test_absences_benchmark_reports_a_day_and_brief_absences(capsys):
    spares = absences.WEEK_SPARES[: count(1, 1, 2)]
    sizes = "--days=1", "--calm-seconds=5", "--week-tokens=1000"
    await absences.main(["--only=week", *sizes, *(f"--spare={spare}" for spare in spares)])
    assert [(row[0], row[3]) for row in rows_of(capsys.readouterr().out)] == [(spare, "0") for spare in spares]
    await absences.main(["--only=brief", "--tokens=1000"])
    assert {row[2] for row in rows_of(capsys.readouterr().out) if row[0]} == {"0"}


async def test_by_hand_benchmark_reports_each_cell_and_the_goals(capsys):
    await by_hand.main(["--models", "qwen3.6-35b", "--homes", "16+12"])
    output = capsys.readouterr().out
    assert " H; " in output.splitlines()[2]
    assert "cells with 65,536 tokens: 1 of the 1 " in output
