"""A card keeps its planned context, and every request gets its answer, although the host could not copy the KV cache."""

import asyncio
from contextlib import closing
from unittest.mock import Mock

import pytest

from dsd_core.planning.memory.packing import MAX_PREALLOCATED_CELLS
from dsd_core.sizes import GIB, MIB
from dsd_node.placement import serving_plan
from dsd_node.sizing import Sizing
from testbed.emulation.virtual_gpu.machine import pc
from tests.faults.depth.test_kv_residency import ANSWER, DENSE, HYBRID, Agent, serving, text
from tests.virtual_gpu import Planned


@pytest.mark.parametrize("name", [DENSE, "gpt-oss-20B", HYBRID])
def test_a_session_grows_to_the_cards_context_without_a_copy(rig, name, monkeypatch):
    monkeypatch.setattr(serving_plan, "time_blank_layers", lambda runtime, memory, rows=1: None)
    source = Planned(rig.model(name, layers=8)).source

    def planned_on(machine):
        with machine.entered():
            return serving_plan.plan_runtime(source, source.runtime("auto"), Sizing())

    layers, machine = range(4), rig.machine(pc(12, ram_gib=1.25))
    machine.card.set_time_scale(0)
    plan, ample = planned_on(machine), planned_on(rig.machine(pc(12)))
    context = ample.planner.context_tokens(ample.planner.layout(layers))
    with machine.entered(), closing(plan.runtime.load(layers)) as span:
        machine.set_ram(machine.card.host_bytes + 200 * MIB)
        assert span.kv_bytes(context) > 200 * MIB
        budget = plan.kv_budget(span, 0, None)
        assert plan.request_bytes(span, budget) >= span.kv_bytes(context)
        span.preallocate(budget)
        session = span.reserve(256)
        allocated = span.context.size
        span.grow(session, context)
        assert (session.capacity, span.context.size) == (context, allocated)


@pytest.mark.parametrize("name", [DENSE, HYBRID])
@pytest.mark.parametrize("when", ["in a later prompt", "in the answer"])
async def test_a_conversation_that_outgrows_a_cache_which_cannot_be_copied_is_prefilled_again(rig, name, when):
    async with serving(rig, name) as (machine, node, client):
        span, agent = node.engine.span, Agent(client, 1)
        with machine.card.filled(leaving=96 * MIB):  # A game keeps the first request from the planned KV cache.
            await agent.turn(1000)
        cells = span.context.size.cells
        machine.set_ram(machine.card.host_bytes + MIB)
        if when == "in a later prompt":
            assert await agent.turn(cells) >= 1000
            assert len(agent.result.tokens) == ANSWER
        else:
            result = await client.generate(text(cells - 600, 2), max_new_tokens=700)
            assert len(result.tokens) == 700
        assert span.context.size.cells >= min(span.layout.tokens, MAX_PREALLOCATED_CELLS) > cells


async def test_two_answers_that_outgrow_it_together_both_arrive(rig, monkeypatch):
    async with serving(rig, DENSE) as (machine, node, client):
        with machine.card.filled(leaving=96 * MIB):
            await Agent(client, 1).turn(100)
        span = node.engine.span
        monkeypatch.setattr(span.resizer, "_refusal", refusal := Mock(wraps=span.resizer._refusal))
        machine.set_ram(machine.card.host_bytes + MIB)
        requests = (client.generate(text(span.context.size.cells // 2 - 600, seed), max_new_tokens=700) for seed in (2, 3))
        assert [len(result.tokens) for result in await asyncio.gather(*requests)] == [700, 700]
        assert refusal.called


async def test_the_context_is_rebuilt_after_a_failed_pass_without_a_copy_that_would_not_fit(rig):
    async with serving(rig, DENSE) as (machine, node, client):
        agent = Agent(client, 1)
        await agent.turn(2000)
        await agent.turn(10)
        machine.set_ram(machine.card.host_bytes + MIB)
        await node.engine.run(node.engine.span.resizer.clean)
        machine.set_ram(GIB)
        assert await agent.turn(10) >= 2000
