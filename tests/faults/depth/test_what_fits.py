"""The README's table of machines and models stays what `python -m benchmarks what_fits` prints."""

from pathlib import Path

import pytest

from benchmarks.placement.what_fits import HOMES, MODELS, heading, predict, run

LINES = (Path(__file__).parents[3] / "README.md").read_text("utf-8").splitlines()


def stated(row: str) -> list[str]:
    """Return the cells of a row, without the mark of a prediction."""
    line = next(line for line in LINES if line.startswith(f"| {row} |"))
    return [cell.strip(" *") for cell in line.split("|")[2:-1]]


def test_the_models_have_the_stated_sizes(rig):
    assert stated("machines") == [heading(rig.model(name)) for name in MODELS]


@pytest.mark.parametrize("home", HOMES)
def test_placement_predicts_every_cell(rig, home):
    assert stated(home) == [str(predict(rig, rig.model(name), *HOMES[home]) or "no") for name in MODELS]


@pytest.mark.parametrize(
    ("home", "name"),
    [
        ("2 PCs: 12 GB GPU, 32 GB RAM", "Qwen3-30B-A3B"),
        ("2 PCs: 24 GB GPU, 64 GB RAM", "Llama-3.3-70B"),
    ],
)
async def test_dsd_up_gives_the_stated_context_where_memory_is_tightest(rig, home, name):
    assert str(await run(rig, rig.model(name), *HOMES[home])) == stated(home)[MODELS.index(name)]
