"""A PyTorch stage computes its waiting sessions in one pass, and its costs, groups and forecasts follow."""

import asyncio

import pytest

from dsd_core.planning.token_rate import EAGER_LAYER_SECONDS
from dsd_engine.loader.find import find_model
from dsd_node.forecast.machines import parse_machines
from dsd_node.forecast.swarm_plan import plan_swarm
from dsd_node.sizing import Sizing
from dsd_node.stage.groups import UNSHARED_BATCHES
from tests.conftest import build_model, eventually, save
from tests.node.conftest import open_raw


async def test_sessions_are_told_that_they_share_passes_and_the_cost_curve_counts_all_rows(one_stage) -> None:
    [node] = one_stage.nodes
    async with open_raw([node]) as one, open_raw([node]) as two, open_raw([node]) as three:
        for _ in range(UNSHARED_BATCHES + 1):
            async with node.engine.held_up():
                for session in (one, two, three):
                    session.next_id += 1
                    await session.send(nodes=[session.next_id], parents=[0], tokens=[9], wants_verdict=[True], groups=1)
                await eventually(lambda: len(node.engine._queue) == 3)
            answers = [await asyncio.wait_for(session.answers.read(), 20) for session in (one, two, three)]
            assert {(each.pass_sessions, each.other_rows, each.decoding_sessions) for each in answers} == {(3, 2, 3)}
        await eventually(lambda: [rows for rows, _ in node.engine.costs._recent][-4:] == [3] * 4)


@pytest.mark.faults("commands")
def test_a_model_without_cuda_graphs_is_forecast_at_the_speed_of_its_launches(tokenizer, tmp_path) -> None:
    rates, layers = {}, 40
    for kind in ("default", "dynamic"):
        rope = {"rope_type": kind, "rope_theta": 1e4} | ({"factor": 2.0} if kind == "dynamic" else {})
        model = build_model("llama", len(tokenizer), num_hidden_layers=layers, rope_parameters=rope)
        source = find_model(str(save(model, tokenizer, tmp_path / kind)))
        rates[kind] = plan_swarm(source, parse_machines("12+32", Sizing(drafter="none"))).tokens_per_second
    assert rates["dynamic"] < 1 / (layers * EAGER_LAYER_SECONDS) < rates["default"] / 2
