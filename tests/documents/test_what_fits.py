"""The README's table of machines and models is what the memory planner says about an even split."""

from itertools import pairwise
from pathlib import Path

import pytest

from tests.core.gguf.real_sizes import qwen3_30b_a3b
from tests.node.placement.home_models import gpt_oss_120b, llama_70b, minimax_m2
from tests.node.placement.test_homes import CARD_12, CARD_24, STRIX_HALO, pc, plan_of

README = Path(__file__).parents[2] / "README.md"
MODELS = (qwen3_30b_a3b, llama_70b, gpt_oss_120b, minimax_m2)
HOMES = {
    "2 PCs: 12 GB GPU, 32 GB RAM": (2, pc(28, CARD_12)),
    "2 PCs: 24 GB GPU, 64 GB RAM": (2, pc(60, CARD_24)),
    "3 PCs: 24 GB GPU, 64 GB RAM": (3, pc(60, CARD_24)),
    "3 Macs of 32 GB": (3, pc(22, ("metal", 21.3, 110))),
    "2 Strix Halo of 128 GB": (2, STRIX_HALO),
}


def cell(path, count, machine):
    plan = plan_of(path, machine)
    borders = [len(plan.all_layers) * number // count for number in range(count + 1)]
    layouts = [plan.planner.layout(range(*ends)) for ends in pairwise(borders)]
    if not all(layouts):
        return "no"
    where = "GPU"
    if any(layout.spills for layout in layouts):
        where = "CPU" if any(layout.cpu_layers for layout in layouts) else "RAM"
    return f"{where}, {min(map(plan.planner.context_tokens, layouts)) // 1000}k"


@pytest.mark.parametrize("name", HOMES)
def test_the_readme_states_the_planners_result(name, tmp_path):
    cells = [cell(model(tmp_path), *HOMES[name]) for model in MODELS]
    assert f"| {name} | {' | '.join(cells)} |" in README.read_text("utf-8").splitlines()
