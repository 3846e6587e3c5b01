"""A switch splits by the speed of the new model, which each node times while it serves the old one."""

import asyncio
import re
from contextlib import closing

import pytest

from dsd_core.system.tasks import in_background
from dsd_node.placement.serving_plan import plan_serving
from dsd_node.placement.speed_test import measure_speed_beside
from testbed.emulation.virtual_gpu.card import GIB
from testbed.emulation.virtual_gpu.hollow_catalogue import SMALL_REPOSITORY
from testbed.emulation.virtual_gpu.hollow_hub import hollow_hub
from testbed.emulation.virtual_gpu.machine import gaming_pc, pc
from testbed.emulation.virtual_gpu.swarm import Conversation, dsd_up_from
from tests.conftest import eventually

CLAIM = re.compile(r"downloading layers (\d+:\d+)")


def plan_of(model):
    return plan_serving(str(model), "auto", "auto", None, ())


async def test_after_a_tiny_model_the_fast_card_takes_all_of_a_model_that_fits_it(rig):
    """The cards differ 3.2-fold, but take nearly the same time for a layer of the tiny model."""
    with hollow_hub() as hub:
        async with dsd_up_from(hub, SMALL_REPOSITORY, [rig.machine(gaming_pc(gib)) for gib in (24, 8)]) as (fast, _):
            before = len(fast.log)
            async with in_background(fast.dsd("use", "qwen3.8-27b")):
                chat = asyncio.create_task(Conversation(fast.url).turn(1000, 200))
                await eventually(lambda: CLAIM.search(fast.log, before), seconds=180)
                assert CLAIM.search(fast.log, before)[1] == "0:64"
                assert (await chat).completion_tokens == 200


@pytest.mark.parametrize(
    ("served", "gib", "is_timed"), [("Qwen3-0.6B", 12, True), ("Qwen3-8B", 12, False)], ids=["room", "no room"]
)
def test_the_speed_test_leaves_the_serving_model_the_kv_cache_that_it_has_yet_to_allocate(rig, served, gib, is_timed):
    machine = rig.machine(pc(gib))
    with machine.entered():
        serving, wanted = plan_of(rig.model(served)), plan_of(rig.model("Qwen3.6-35B-A3B"))
        with closing(serving.runtime.load(serving.all_layers)) as span:
            machine.card.reset_counts()
            assert bool(measure_speed_beside(wanted, serving, span.layers)) == is_timed
            assert machine.card.counts().min_free_bytes > span.kv_bytes(span.layout.tokens)


def test_the_speed_test_takes_only_the_memory_that_a_game_has_left(rig):
    machine = rig.machine(pc(24))
    with machine.entered():
        serving, wanted = plan_of(rig.model("Qwen3-0.6B")), plan_of(rig.model("Qwen3.6-35B-A3B"))
        with machine.card.filled(leaving=3 * GIB):
            machine.card.reset_counts()
            assert measure_speed_beside(wanted, serving, serving.all_layers)
            assert not machine.card.counts().failed_allocations
