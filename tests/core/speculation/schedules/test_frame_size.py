"""The cost of new graphs and of depth, and the frame sizes that follow from it."""

import random

import pytest

from dsd_core.speculation.costs import CostCurve, PipelineCosts
from dsd_core.speculation.frames import ComputeTime
from dsd_core.speculation.schedules.cost_model import CostModel
from dsd_core.speculation.schedules.estimates import Estimates
from dsd_core.speculation.schedules.frame_size import FrameSize
from dsd_core.speculation.schedules.streaming import Streaming
from testbed.emulation.gpu_profiles import PROFILES
from testbed.emulation.gpu_world import Gpus, GpuWorld
from testbed.emulation.virtual_time import acceptance

SECONDS = [1.0, 1.1, 1.2, 1.3, 1.4]
USUAL, SLIGHTLY_BETTER, CERTAIN = [1, 1.7, 2.2, 2.3, 2.35], [1, 1.8, 2.4, 2.7, 2.8], [1, 2, 3, 4, 5]


def pass_seconds(rows):
    return 0.05 + 0.002 * rows


@pytest.mark.parametrize(("tokens", "price", "rows"), [(SLIGHTLY_BETTER, 0.0, 4), (SLIGHTLY_BETTER, 0.1, 3), (CERTAIN, 0.1, 5)])
def test_a_frame_leaves_the_usual_size_only_to_gain_more_than_new_graphs_cost(tokens, price, rows):
    size = FrameSize()
    assert {size.choose(USUAL, SECONDS, price) for _ in range(30)} == {3}
    assert size.choose(tokens, SECONDS, price) == rows


def test_a_session_takes_the_size_that_its_pipeline_has_agreed_on():
    assert FrameSize().choose(USUAL, SECONDS, 0.1, agreed=4) == 4


@pytest.mark.parametrize("price", [0.0, 0.012])
def test_the_price_of_a_new_graph_is_learnt(price):
    model, chance = CostModel(pass_seconds, advertised=True, on_gpus=True), random.Random(1)
    for _ in range(400):
        rows, is_replayed = chance.randint(1, 8), chance.random() < 0.5
        model.add(rows, pass_seconds(rows) + price * (not is_replayed), is_replayed=is_replayed)
    assert model.new_graph_seconds == pytest.approx(price, abs=0.002)


def test_the_cost_of_rows_is_predicted_for_each_conversations_depth():
    model, chance = CostModel(pass_seconds, advertised=True, on_gpus=True), random.Random(1)
    row_seconds = {1000: 0.002, 94_000: 0.008}
    for depth in list(row_seconds) * 4:
        model.set_depth(depth)
        for rows in chance.choices(range(1, 9), k=30):
            model.add(rows, 0.05 + depth / 3e6 + row_seconds[depth] * rows)
    for depth, expected in row_seconds.items():
        model.set_depth(depth)
        assert (model.seconds(8) - model.seconds(1)) / 7 == pytest.approx(expected, rel=0.2)


@pytest.mark.faults("core")
def test_most_passes_of_a_lone_session_replay_their_graph_where_rows_are_dear():
    world = GpuWorld(Streaming(), acceptance(0.76), Gpus(PROFILES["host"]))
    world.run(300)
    assert all(stage.model.replays > 0.6 * stage.model.passes for stage in world.rig.stages)


def test_a_tree_with_other_leaves_counts_as_a_new_graph():
    curve = CostCurve(((1, 0.02), (8, 0.03)))
    estimates = Estimates()
    estimates.assume(PipelineCosts((curve, curve), 0.002, on_gpus=True))
    for frame in range(30):
        estimates.on_answered(6, 0.06, ComputeTime(0.055, 0.028), is_usual=True, leaves=2 + frame % 2)
    assert estimates.target.replayed_share == 0


def test_the_second_pass_of_a_shape_does_not_lower_the_price_of_a_new_graph():
    curve, price = CostCurve(((1, 0.03), (8, 0.037))), 0.012
    estimates = Estimates()
    estimates.assume(PipelineCosts((curve, curve), 0.002, on_gpus=True))
    for frame in range(400):
        rows = 3 + frame // 5 % 2
        seconds = 2 * curve.seconds(rows) - price * (frame % 5 > 0)
        estimates.on_answered(rows, seconds + 0.002, ComputeTime(seconds, seconds / 2), is_usual=True)
    assert estimates.target.new_graph_seconds == pytest.approx(price, rel=0.2)


def test_a_low_price_of_new_graphs_is_doubted_once_none_is_replayed():
    model = CostModel(pass_seconds, advertised=True, on_gpus=True)
    assumed = model.new_graph_seconds
    for is_replayed in [True, False] * 50 + [False] * 20:
        model.add(4, pass_seconds(4), is_replayed=is_replayed)
    assert model.new_graph_seconds < assumed / 2
    model.doubt()
    assert model.new_graph_seconds == pytest.approx(assumed, rel=0.1)
