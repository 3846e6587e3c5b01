"""The tables of machines and models in docs/SIZING.md stay what `python -m benchmarks what_fits` prints."""

from pathlib import Path

import pytest

from benchmarks.placement.what_fits import HOMES, MODELS, SMALL_HOMES, SMALL_MODELS, heading, predict, run
from dsd_core.pipelines.partition.split_choice import AGREEMENT_SLACK
from testbed.emulation.virtual_gpu.placement import Placement

pytestmark = [pytest.mark.faults("depth"), pytest.mark.rotating]

LINES = (Path(__file__).parents[2] / "docs/SIZING.md").read_text("utf-8").splitlines()


def stated(row: str) -> list[str]:
    line = next(line for line in LINES if line.startswith(f"| {row} |"))
    return [cell.strip() for cell in line.split("|")[2:-1]]


def assert_near(placement: Placement, cell: str) -> None:
    """Real nodes adopt a peer's claim whose context is within AGREEMENT_SLACK of the best, so their runs differ by that."""
    tier, thousands = cell.rstrip("k*").split(", ")
    assert placement.tier == tier
    assert int(thousands) / AGREEMENT_SLACK <= placement.context / 1000 < (int(thousands) + 1) * AGREEMENT_SLACK


def test_the_models_have_the_stated_sizes(rig):
    assert stated("machines") == [heading(rig.model(name)) for name in MODELS]
    assert stated("small machines") == [heading(rig.model(name)) for name in SMALL_MODELS]


@pytest.mark.parametrize("home", SMALL_HOMES)
def test_placement_predicts_every_cell_of_the_small_machines(rig, home):
    placements = [predict(rig, rig.model(name), *SMALL_HOMES[home]) for name in SMALL_MODELS]
    assert stated(home) == [f"{placement}*" if placement else "no" for placement in placements]


@pytest.mark.parametrize("home", HOMES)
def test_placement_predicts_every_cell(rig, home):
    for name, cell in zip(MODELS, stated(home), strict=True):
        placement = predict(rig, rig.model(name), *HOMES[home])
        if cell.endswith("k"):
            assert_near(placement, cell)
        else:
            assert cell == (f"{placement}*" if placement else "no")


@pytest.mark.parametrize(
    ("home", "name"),
    [
        ("2 PCs: 12 GB GPU, 32 GB RAM", "Qwen3-30B-A3B"),
        ("2 PCs: 24 GB GPU, 64 GB RAM", "Llama-3.3-70B"),
    ],
)
async def test_dsd_up_gives_the_stated_context_where_memory_is_tightest(rig, home, name):
    assert_near(await run(rig, rig.model(name), *HOMES[home]), stated(home)[MODELS.index(name)])
