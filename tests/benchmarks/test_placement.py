"""The placement benchmarks, at a small size."""

import pytest

from benchmarks.placement import absences, by_hand, clubs, distant_homes, homes, returning, settling, staying
from tests.faults.home.machines import MEMORY_GIB, MODEL
from tests.scale import count

pytestmark = pytest.mark.faults("benchmarks")


def rows_of(printed):
    return [[cell.strip() for cell in line.split("│")[1:-1]] for line in printed.splitlines() if line.startswith("│")]


async def test_homes_benchmark_reports_a_summary_of_all_homes(capsys):
    await homes.main(["--homes", "2"])
    assert rows_of(capsys.readouterr().out)[-1][:3] == ["all", "2", "100.0%"]


async def test_settling_benchmark_reaches_the_expected_split_without_failed_requests(capsys):
    await settling.main(["--homes", "cpu30+gpu24", "--quiet-seconds", "90"])
    [[_, layers, _, _, requests, failed, _]] = rows_of(capsys.readouterr().out)
    assert layers in ("0:12 12:36", "24:36 0:24")
    assert (int(requests) > 0, failed) == (True, "0")


async def test_staying_benchmark_counts_no_move_of_equal_machines(capsys):
    await staying.main(["--models", "dsd-embedded-drafter:F16", MODEL, "--memory", MEMORY_GIB, "--seconds=70", "--busy=1"])
    assert rows_of(capsys.readouterr().out) == [["0:4 4:8", "0:4 4:8", "0"]]


async def test_returning_benchmark_counts_no_move_after_a_restart(capsys):
    model = ["--model", MODEL, "--memory", MEMORY_GIB, "--sessions=4"]
    await returning.main([*model, "--homes=1", "--absences=2", "--watch-seconds=5", "--last-watch-seconds=5", "--busy=1"])
    assert rows_of(capsys.readouterr().out)[-1] == ["all", "1", "0"]


async def test_distant_homes_benchmark_reports_both_ways_of_planning(capsys):
    await distant_homes.main(["--swarms=1", "--waver-rounds=120"])
    ignored, known = rows_of(capsys.readouterr().out)
    assert (ignored[0], known[0], known[-1]) == ("ignored", "known", "0")


async def test_absences_benchmark_reports_a_day_and_brief_absences(capsys):
    spares = absences.WEEK_SPARES[: count(1, 1, 2)]
    sizes = "--days=1", "--calm-seconds=5", "--week-tokens=1000"
    await absences.main(["--only=week", *sizes, *(f"--spare={spare}" for spare in spares)])
    assert [(row[0], row[3]) for row in rows_of(capsys.readouterr().out)] == [(spare, "0") for spare in spares]
    await absences.main(["--only=brief", "--tokens=1000"])
    assert {row[2] for row in rows_of(capsys.readouterr().out) if row[0]} == {"0"}


async def test_clubs_benchmark_reports_the_flow_and_the_repair(capsys):
    await clubs.main(["--sizes", "4"])
    output = capsys.readouterr().out
    assert "0 of 4" in output
    assert "4 stages" in output


async def test_by_hand_benchmark_reports_each_cell_and_the_goals(capsys):
    await by_hand.main(["--models", "qwen3.6-35b", "--homes", "16+12"])
    output = capsys.readouterr().out
    assert " H; " in output.splitlines()[2]
    assert "cells with 65,536 tokens: 1 of the 1 " in output
