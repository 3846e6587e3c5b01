"""The benchmark of `dsd up --also` runs, on toy models."""

import pytest

from benchmarks.serving import second_model
from tests.benchmarks.test_benchmarks import table_rows
from tests.faults.home.machines import MODEL
from tests.faults.weights.test_switch_commands import SMALL, light_install  # noqa: F401


@pytest.mark.faults("benchmarks")
async def test_the_benchmark_times_both_models_alone_and_together(capsys, monkeypatch):
    monkeypatch.setattr(second_model, "FIRST_LINES", 1)
    await second_model.main(["--models", MODEL, SMALL, "--repeats", "2"])
    rows = table_rows(capsys.readouterr().out)
    assert tuple(rows) == second_model.ROWS
    assert all(min(figures) > 0 for figures in rows.values())
