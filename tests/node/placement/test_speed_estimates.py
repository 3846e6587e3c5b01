"""A node estimates one model's speed from another's."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from dsd_core.backends.llama_cpp.planning import device_speeds
from dsd_core.membership.profile import Profile
from dsd_core.membership.record import PlacementInfo
from dsd_core.network.identity import Identity
from dsd_core.pipelines.memory.objective import AGENT_CONTEXT
from dsd_core.pipelines.partition.members import Speed
from dsd_node.placement.speed_test import scaled_speed
from dsd_node.switching import follower
from tests.core.gguf.real_sizes import qwen3_30b_a3b
from tests.core.membership.conftest import record_of
from tests.node.placement.home_models import qwen3_8b
from tests.node.placement.test_homes import CARD_12, pc, plan_of


def test_a_scaled_speed_does_not_count_idle_experts(tmp_path):
    """A token reads about 3 of the mixture's 30 billion weights in 48 layers, and 7 billion in the other's 36."""
    dense, mixture = (plan_of(model(tmp_path), pc(28, CARD_12)) for model in (qwen3_8b, qwen3_30b_a3b))
    assert scaled_speed(mixture, dense, 1.0).layer_seconds == pytest.approx(0.3, rel=0.2)


@pytest.mark.parametrize("is_beside_a_release", [False, True])
def test_beside_an_earlier_release_a_switch_scales_its_speed_as_that_does(tmp_path, monkeypatch, is_beside_a_release):
    dense, mixture = (plan_of(model(tmp_path), pc(28, CARD_12)) for model in (qwen3_8b, qwen3_30b_a3b))
    monkeypatch.setattr(follower, "measure_speed_beside", lambda *_: Speed(0.25))
    choice = SimpleNamespace(peer="own", placement=PlacementInfo(layer_seconds=1.0))
    current, loader = SimpleNamespace(plan=dense, layers=range(18)), SimpleNamespace(is_stored_only=False)
    profiles = Profile(valued_context=AGENT_CONTEXT), Profile(valued_context=131_072 if is_beside_a_release else AGENT_CONTEXT)
    records = [record_of(Identity.ephemeral(), placement=PlacementInfo(reach=b"1234", profile=each)) for each in profiles]
    speed = follower.Follower(choice, None, None, current, loader, None, None)._speed_of(mixture, records)
    by_all_weights = (mixture.weight_bytes / 48) / (dense.weight_bytes / 36)
    assert speed.layer_seconds == pytest.approx(by_all_weights if is_beside_a_release else 0.25)


def test_a_device_is_timed_again_only_for_much_larger_layers_and_keeps_its_speed_if_that_fails(tmp_path, monkeypatch):
    monkeypatch.setattr(device_speeds, "_measured", {})
    monkeypatch.setattr(device_speeds, "RETIMED_GROWTH", 2)
    machine = replace(pc(28, CARD_12), speeds={})
    large, small = (plan_of(model(tmp_path), pc(28, CARD_12)).runtime for model in (qwen3_8b, qwen3_30b_a3b))
    device_speeds._measured.clear()

    def speed(runtime, seconds):
        return device_speeds._speed_of(runtime, machine, machine.gpus[0], lambda *_: seconds and (range(1, 2), seconds))

    first = speed(small, 1.0)
    assert speed(small, 0.001) == speed(large, None) == first
    assert speed(small, 1.0) < speed(large, 0.001) == speed(small, 1.0) > 1000 * first
