"""Smoke tests of the benchmark of all features."""

import sys

import pytest

from benchmarks.features import command, local_jobs
from benchmarks.features.dialects import APIS
from benchmarks.features.rows import ROWS

pytestmark = [pytest.mark.faults("benchmarks"), pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")]

SLOW = "embed", "rerank", "plan"
"""The features that download a model, or the header of one."""


def table(printed):
    _, _, *rows = ([cell.strip(" `") for cell in line.split("|")[1:-1]] for line in printed.splitlines())
    return {name: cells for name, *cells in rows}


async def test_every_job_gives_its_result(capsys):
    """Run one row of each job, and each API once. `--check` without patterns runs all rows."""
    first_rows = {row.job.func: row.name for row in reversed(ROWS)}
    names = {name for name in first_rows.values() if not name.startswith(SLOW)} | {f"text/{api.name}" for api in APIS}
    await command.main(["--check", *names])
    rows = table(capsys.readouterr().out)
    assert set(rows) == names
    assert all(float(cells[1].replace(",", "")) > 0 for cells in rows.values())


async def test_a_row_has_both_sizes_and_their_ratio(capsys):
    await command.main(["chat_resume/*"])
    [(size, usual, large, ratio, *_)] = table(capsys.readouterr().out).values()
    assert size == "6,000 tokens"
    assert float(ratio) == pytest.approx(float(large) / float(usual), rel=0.2)


async def test_a_job_that_crashes_does_not_lose_the_later_rows(capsys, monkeypatch):
    monkeypatch.setattr(local_jobs.ChatStore, "save_answer", lambda *given: 1 / 0)
    with pytest.raises(SystemExit, match=r"wrong results: chat_save/terminal$"):
        await command.main(["--check", "chat_save/*", "chat_list/*"])
    assert list(table(capsys.readouterr().out)) == ["chat_list/terminal"]


async def test_a_job_with_a_wrong_result_has_no_figures_and_fails_the_command(capsys, monkeypatch):
    monkeypatch.setattr(local_jobs.ChatList, "show", lambda self, query: "")
    with pytest.raises(SystemExit, match="wrong results: chat_list/terminal"):
        await command.main(["chat_list/*"])
    assert table(capsys.readouterr().out) == {}
