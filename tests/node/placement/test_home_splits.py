"""How two real homes' machines split a large model, from their own memory plans. Only the headers of the models exist."""

from dataclasses import replace

import pytest

from dsd_core.planning.memory.objective import TARGET_CONTEXT
from dsd_core.planning.memory.tiers import span_tables
from dsd_core.planning.partition.members import SpanHolder, Speed, without_speed_noise
from dsd_core.planning.partition.split_choice import SplitChoice
from dsd_core.planning.partition.splits import SplitSearch
from tests.engine.weights.gguf.real_sizes import qwen3_30b_a3b
from tests.node.placement.home_models import gpt_oss_120b, llama_70b
from tests.node.placement.test_homes import CARD_24, GAMING_PC, pc, plan_of


def member(name, plan, layer_seconds, gpu=""):
    offer = replace(plan, speed=Speed(layer_seconds)).offer()
    speed = Speed(offer.layer_seconds)
    return SpanHolder(name, range(0), speed, offer.reach, False, profile=offer.profile, gpu=gpu, is_estimated=True)


@pytest.mark.parametrize(("model", "machine"), [(qwen3_30b_a3b, pc(13)), (gpt_oss_120b, GAMING_PC)], ids=["CPUs", "gaming PCs"])
def test_two_equal_machines_split_a_mixture_evenly_reach_the_target_context_and_stay(model, machine, tmp_path):
    plan = plan_of(model(tmp_path), machine)
    count, one = len(plan.all_layers), member("a", plan, 0.003)
    members = without_speed_noise([one, replace(one, peer="b", speed=Speed(0.005))])
    split = SplitChoice(count).choose(members)
    assert [len(span) for span in split.spans.values()] == [count // 2] * 2
    assert min(plan.estimate(span).context for span in split.spans.values()) >= TARGET_CONTEXT
    serving = [replace(each, span=split.spans[each.peer], is_serving=True) for each in members]
    assert SplitChoice(count).choose(serving).spans == split.spans


@pytest.mark.faults("sessions")
def test_a_second_card_at_home_takes_the_layers_that_would_spill_and_a_slow_laptop_none(tmp_path):
    plan = plan_of(llama_70b(tmp_path), pc(40, CARD_24))
    one = member("a", plan, 0.0007, "RTX 3090")
    assert plan.estimate(plan.all_layers).spills
    times = span_tables(one.profile, 80)[0]
    for span in (range(30), range(10, 70), range(25, 80)):
        assert times[span.start, span.stop] == pytest.approx(plan.estimate(span).relative_time, rel=0.1)

    split = SplitChoice(80).choose([one, replace(one, peer="b")])
    assert len(split.spans) == 2
    assert not any(plan.estimate(span).spills for span in split.spans.values())
    laptop = SpanHolder("b", range(0), Speed(0.03), bytes([10] * 80), False, profile=one.profile)
    assert SplitSearch(80).fastest([one, laptop]).spans == {"a": range(80)}
    assert SplitChoice(80).choose([one, laptop]).spans == {"a": range(80)}
    assert plan.estimate(range(80)).context >= TARGET_CONTEXT
