"""A context that the owners have given is the target of the split."""

from dataclasses import replace

import pytest

from dsd_core.planning.memory.hardware import Gpu, Hardware
from dsd_core.planning.memory.model_parts import Ends, LayerParts, ModelParts
from dsd_core.planning.memory.stage_plan import StagePlanner
from dsd_core.planning.memory.workload import Workload
from dsd_core.planning.partition.context_choice import given_context
from dsd_core.planning.partition.forecast import Machine, forecast
from dsd_core.planning.partition.members import SpanHolder, Speed
from dsd_core.wire.profiles import profile_from_bytes, profile_to_bytes

MB = 1 << 20
PARTS = ModelParts((LayerParts(400 * MB, token_bytes=4096, feed_forward=300 * MB),) * 16, Ends())
"""A layer takes 432 MB with 8,192 tokens, and 528 MB with 32,768."""


def machine(name, gpu_mb, given=0, layer_seconds=0.002, request_share=1.0, host_speed=40e9):
    workload = Workload(given or 4096, 4, 1, 131_072, request_share=request_share, is_context_given=bool(given))
    planner = StagePlanner(PARTS, Hardware(20_000 * MB, (Gpu("gpu", gpu_mb * MB),), host_speed), workload)
    return Machine(name, planner, Speed(layer_seconds), name)


def lengths(found):
    return {stage.machine: len(stage.plan.layout.span) for stage in found.stages}


def test_no_weight_spills_for_more_than_the_given_context():
    usual, given = (forecast([machine(name, 3800, tokens, host_speed=150e9) for name in "ab"]) for tokens in (0, 8192))
    assert (usual.context >= 32_768, usual.spilled_bytes > 0) == (True, True)
    assert (given.context > 8192, given.spilled_bytes) == (True, 0)


def test_no_layer_goes_to_a_slower_machine_for_more_than_the_given_context():
    usual, given = (forecast([machine("a", 6100, tokens), machine("b", 6100, tokens, 0.003)]) for tokens in (0, 8192))
    assert lengths(usual)["a"] < 14
    assert lengths(given) == {"a": 14, "b": 2}


def test_equally_fast_machines_still_cut_for_the_longest_context():
    found = forecast([machine("a", 6100, 8192), machine("b", 6100, 8192)])
    assert (lengths(found), found.context > 65_536) == ({"a": 8, "b": 8}, True)


def test_serving_machines_move_once_they_are_given_a_shorter_context_and_then_stay():
    def pair(tokens, serving=None):
        spans = {stage.machine: stage.plan.layout.span for stage in serving.stages} if serving else {}
        machines = machine("a", 6100, tokens), machine("b", 6100, tokens, 0.005)
        return forecast([replace(each, span=spans.get(each.name, range(0))) for each in machines])

    usual = pair(0)
    moved = pair(8192, usual)
    assert lengths(usual)["a"] < lengths(moved)["a"] == 14
    assert lengths(pair(8192, moved)) == lengths(moved)


def test_a_shorter_context_on_one_machine_alone_never_slows_the_swarm():
    usual, mixed = (forecast([machine("a", 3800, tokens), machine("b", 3800)]) for tokens in (0, 8192))
    assert (mixed.pass_seconds <= usual.pass_seconds, mixed.context >= 8192) == (True, True)


def cpu_machine(name, memory_mb, given):
    """Return a machine on which a pass of 4,096 rows takes 2,048 MB, like the KV cache of eight layers at 65,536 tokens."""
    workload = Workload(given, 1, 1, 131_072, request_share=1.0, is_context_given=True)
    planner = StagePlanner(replace(PARTS, row_bytes=MB // 2), Hardware(memory_mb * MB), workload)
    return Machine(name, planner, Speed(0.002), name)


@pytest.mark.parametrize("memory_mb", [5800, 6400])
def test_large_passes_of_a_machine_with_a_short_context_deny_no_other_owner_a_long_one(memory_mb):
    found = forecast([cpu_machine("a", memory_mb, 512), cpu_machine("b", 4400, 24_000)])
    assert found.context >= 24_000


def test_a_whole_model_spends_memory_beyond_its_given_context_on_large_passes():
    plan = cpu_machine("a", 10_000, 8192).planner.plan(range(16))
    assert (plan.layout.pass_rows, plan.context < 32_768) == (4096, True)


@pytest.mark.parametrize(
    ("given", "target"),
    [((0, 0), 0), ((8192, 0), 8192), ((8000, 512), 8000), ((65_536, 0), 0), ((65_536, 8192), 0), ((65_536, 70_000), 65_536)],
)
def test_the_target_is_the_longest_given_context_but_a_very_long_one_needs_all_machines(given, target):
    profiles = (profile_from_bytes(profile_to_bytes(machine("a", 3800, tokens).planner.profile)) for tokens in given)
    assert given_context([SpanHolder("a", range(0), Speed(1.0), profile=profile) for profile in profiles]) == target


def test_a_volunteer_sets_no_target_for_a_public_swarm():
    assert machine("a", 3800, 8192, request_share=7 / 8).planner.profile.given_context == 0
