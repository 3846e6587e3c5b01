"""The memory that the general drafter and a draft head may cost a model. Only the headers of the large models exist."""

from dataclasses import replace

import numpy as np
import pytest

from dsd_core.planning.memory.objective import TARGET_CONTEXT
from dsd_core.planning.partition.members import SpanHolder, Speed
from dsd_core.planning.partition.split_choice import SplitChoice
from dsd_core.wire.profiles import profile_from_bytes, profile_to_bytes
from dsd_engine.loader import siblings
from dsd_engine.loader.siblings import Sibling
from dsd_engine.model.memory_options import MemoryOptions
from dsd_engine.weights.gguf.draft_heads import plan_head
from dsd_engine.weights.gguf.format import TensorShape
from dsd_engine.weights.gguf.local_file import LocalFile
from dsd_engine.weights.gguf.weights import Weights
from dsd_node import draft_head
from dsd_node.draft_head import load_with_head
from dsd_node.placement.serving_plan import plan_serving
from dsd_node.sizing import Sizing
from tests.engine.weights.gguf.real_sizes import attention, mlp
from tests.node.placement.home_models import Q8_0, gpt_oss_120b, write
from tests.node.placement.test_homes import GIB, pc, plan_of

LAYERS = 36


@pytest.fixture
def gpt_oss(tmp_path, monkeypatch):
    monkeypatch.setattr(siblings, "vocabulary_of", lambda model: {})  # The header has no tokenizer.
    return gpt_oss_120b(tmp_path)


def drafter_bytes_at_no_cost(alone, beside, span):
    """Check that a span fits beside the drafter as it does alone, and with as much context. Return the drafter's memory."""
    assert beside.fits(span) == alone.fits(span)
    if not alone.fits(span):
        return 0
    assert beside.estimate(span).context >= alone.estimate(span).context
    return beside.planner.layout(span).reserved_bytes


@pytest.mark.sampled("sessions")
@pytest.mark.rotating
@pytest.mark.parametrize("can_lend", [True, False])
@pytest.mark.parametrize("machine", [pc(60, ("cuda", 23.2, 800)), pc(4, ("cuda", 23.2, 800)), pc(30)], ids=["PC", "GPU", "CPU"])
def test_the_general_drafter_costs_a_gguf_model_neither_layers_nor_context(gpt_oss, machine, can_lend, tmp_path):
    options = MemoryOptions(drafter_loan=tmp_path if can_lend else None)
    alone, beside = (plan_of(gpt_oss, machine, Sizing(options=options, drafter=name)) for name in (None, "auto"))
    spans = [span for length in range(1, LAYERS + 1) for span in (range(length), range(LAYERS - length, LAYERS))]
    assert max(drafter_bytes_at_no_cost(alone, beside, span) for span in spans) > 0


@pytest.mark.faults("sessions")
def test_the_general_drafter_costs_a_safetensors_model_neither_layers_nor_context(target, monkeypatch):
    monkeypatch.setattr(siblings, "GENERAL_DRAFTER", Sibling(("", 0), 1, 8, "a/general", "a/general:Q8_0"))
    monkeypatch.setattr(siblings, "BUFFER_BYTES", 100_000)
    monkeypatch.setattr("dsd_node.sizing.SESSION_POSITIONS", 64)
    sizing = Sizing(sessions=1)
    ample = plan_serving(str(target), "cpu", "auto", GIB, (), sizing=replace(sizing, drafter="auto"))
    whole, sizes = ample.all_layers, [ample.runtime.size(tokens) for tokens in (64, 2 * ample.source.shape.max_positions)]
    least, most = (size.span_bytes(whole) for size in sizes)
    reserved = []
    for memory in np.linspace(least - 1, most + 200_000, 40, dtype=int).tolist():
        beside = replace(ample, memory=memory)
        reserved.append(drafter_bytes_at_no_cost(replace(beside, drafter_bytes=0), beside, whole))
    assert (reserved[1], reserved[-1] >= 100_000) == (0, True)


def head_of(plan, folder, layers=1):
    """Plan an EAGLE-3 head like gpt-oss-120B's, of 1.4 GiB with an embedding. Further `layers` only add to its bytes."""
    settings, shapes = attention(2880, 64, 8, 64)
    settings |= {"block_count": 1, "target_layers": np.array([24, 30, 36], np.int32), "target_hidden_size": 2880}
    outer = TensorShape(Q8_0, (2880, 201_088))
    path = write(folder / "eagle3.gguf", settings, outer, [shapes | mlp(2880, 23_040)] * layers, lambda *_: Q8_0)
    return plan_head(Weights.of([LocalFile.open(path)]), plan.source.weights, plan.source.cutter)


def split_of(plans, lead=2.0):
    """Split a model over machines of which the last is `lead` times as fast as the others."""
    members, last = [], len(plans) - 1
    for number, plan in enumerate(plans):
        offer, seconds = plan.offer(), 0.0004 / lead if number == last else 0.0004
        profile = profile_from_bytes(profile_to_bytes(offer.profile))  # All that any release knows of the machine.
        members.append(SpanHolder(str(number), range(0), Speed(seconds, 2 * seconds), offer.reach, profile=profile))
    return SplitChoice(LAYERS).choose(members).spans


def outcome(plan, placed_as):
    """Return the context of three machines with `plan`, and whether they load the head, if they split `placed_as` another."""
    stages = [plan.stage_planner.plan(span) for span in split_of([placed_as] * 3).values()]
    return min(stage.context for stage in stages), stages[-1].has_head


@pytest.mark.faults("sessions")
@pytest.mark.parametrize(("gib", "head_layers", "has_head"), [(26, 25, True), (24, 50, False)], ids=["room", "no room"])
def test_placement_leaves_memory_for_a_head_where_model_and_context_fit(gpt_oss, tmp_path, gib, head_layers, has_head):
    plan = plan_of(gpt_oss, pc(60), Sizing(options=MemoryOptions(budget=gib * GIB)))
    planned = plan.expecting_head(plan.runtime.with_head(head_of(plan, tmp_path, head_layers)))
    before, after = outcome(planned, placed_as=plan), outcome(planned, placed_as=planned)
    assert (before[0] >= TARGET_CONTEXT, before[1]) == (True, False)
    assert (after[0] >= TARGET_CONTEXT, after[1]) == (True, has_head)
    assert planned.offer().reach == plan.offer().reach


@pytest.mark.faults("sessions")
@pytest.mark.parametrize("is_in_hash_list", [False, True], ids=["from the catalogue", "beside the model"])
def test_a_node_loads_the_layout_that_it_has_planned_for_a_head(gpt_oss, tmp_path, monkeypatch, is_in_hash_list):
    plan, span = plan_of(gpt_oss, pc(28, ("cuda", 23.2, 400))), range(24, LAYERS)
    head = replace(head_of(plan, tmp_path), is_in_hash_list=is_in_hash_list)
    monkeypatch.setattr(draft_head, "with_any_head", lambda model, runtime, name, **_: runtime.with_head(head))
    plan = plan.expecting_head(plan.runtime.with_head(head))
    stage = plan.stage_planner.plan(span)
    assert (stage.has_head, stage.context >= TARGET_CONTEXT) == (True, True)
    assert load_with_head(lambda chosen, layers: chosen.planner.layout(layers), plan, span, "auto") == stage.layout


@pytest.mark.parametrize(("spare_gib", "name", "is_loaded"), [(3, "auto", True), (1.6, "auto", False), (1.6, "named", True)])
def test_only_a_named_head_may_take_most_of_the_context(gpt_oss, tmp_path, monkeypatch, spare_gib, name, is_loaded):
    span, ample = range(24, LAYERS), plan_of(gpt_oss, pc(60))
    budget = ample.size.span_bytes(span) + int(spare_gib * GIB)
    plan = plan_of(gpt_oss, pc(60), Sizing(options=MemoryOptions(budget=budget)))
    head = head_of(plan, tmp_path)
    monkeypatch.setattr(draft_head, "with_any_head", lambda model, runtime, name, **_: runtime.with_head(head))
    assert load_with_head(lambda chosen, _: chosen.runtime.head is not None, plan, span, name) == is_loaded
