"""A node estimates one model's speed from another's."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from dsd_core.membership.record import PlacementInfo
from dsd_core.planning.partition.members import Speed
from dsd_engine.llama_cpp.trials import device_speeds
from dsd_node.placement.speed_test import scaled_speed
from dsd_node.switching import follower
from tests.engine.weights.gguf.real_sizes import qwen3_30b_a3b
from tests.node.placement.home_models import qwen3_8b
from tests.node.placement.test_homes import CARD_12, pc, plan_of


def test_a_scaled_speed_does_not_count_idle_experts(tmp_path):
    """A token reads about 3 of the mixture's 30 billion weights in 48 layers, and 7 billion in the other's 36."""
    dense, mixture = (plan_of(model(tmp_path), pc(28, CARD_12)) for model in (qwen3_8b, qwen3_30b_a3b))
    assert scaled_speed(mixture, dense, 1.0).layer_seconds == pytest.approx(0.3, rel=0.2)


def test_a_switch_times_the_new_model_if_it_can(tmp_path, monkeypatch):
    dense, mixture = (plan_of(model(tmp_path), pc(28, CARD_12)) for model in (qwen3_8b, qwen3_30b_a3b))
    monkeypatch.setattr(follower, "measure_speed_beside", lambda *_: Speed(0.25))
    choice = SimpleNamespace(peer="own", placement=PlacementInfo(layer_seconds=1.0))
    current, loader = SimpleNamespace(plan=dense, layers=range(18)), SimpleNamespace(is_stored_only=False)
    assert follower.Follower(choice, None, None, current, loader, None, None)._speed_of(mixture) == Speed(0.25)


def test_a_device_is_timed_again_only_for_much_larger_layers_and_keeps_its_speed_if_that_fails(tmp_path, monkeypatch):
    monkeypatch.setattr(device_speeds, "RETIMED_GROWTH", 2)
    machine = replace(pc(28, CARD_12), speeds={})
    large, small = (plan_of(model(tmp_path), pc(28, CARD_12)).runtime for model in (qwen3_8b, qwen3_30b_a3b))
    device_speeds._measured.clear()

    def speed(runtime, seconds):
        return device_speeds._speed_of(runtime, machine, machine.gpus[0], lambda *_: seconds and (range(1, 2), seconds))

    first = speed(small, 1.0)
    assert speed(small, 0.001) == speed(large, None) == first
    assert speed(small, 1.0) < speed(large, 0.001) == speed(small, 1.0) > 1000 * first
