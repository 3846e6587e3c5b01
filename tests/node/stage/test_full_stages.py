"""Real nodes whose KV cache is full, on the virtual clock: drains wait for answers, and idle sessions give way."""

import asyncio
import weakref
from dataclasses import replace
from types import SimpleNamespace

import pytest

from dsd_engine.model.swapping import SwappingSpan
from dsd_node.limits.quotas import Limits, Quotas
from dsd_node.placement.serving_plan import ServingPlan
from dsd_node.sizing import Sizing
from dsd_node.stage.disk.cache import SAVE_AFTER_SECONDS
from dsd_node.stage.disk.store import PrefixStore
from dsd_node.stage.kv_allocator import KvAllocator
from dsd_node.stage.session import FOLLOW_SECONDS, ServedSession
from dsd_node.stage.session_table import SessionTable
from testbed.simulation.machine import Computer
from testbed.simulation.model import SMALL
from testbed.simulation.world import simulated

OTHER = replace(SMALL, name="sim/other")
TIGHT, AMPLE = 1200, 8000
"""KV tokens. The smaller cache admits two prompts of 250 tokens, but cannot let both answers grow."""


@pytest.fixture(autouse=True)
def checked(monkeypatch):
    """Check the KV accounting whenever a node asks if its stage is idle, which is several times a second."""
    is_idle = SessionTable.is_idle
    monkeypatch.setattr(SessionTable, "is_idle", lambda table: table.check_integrity() or is_idle(table))


async def pipeline(world, monkeypatch, *kv_tokens, model=SMALL, computer=lambda index: None):
    """Start a stage with each of these KV caches."""
    each = SMALL.num_layers // len(kv_tokens)
    monkeypatch.setattr(ServingPlan, "kv_budget", lambda _, span, *__: span.kv_bytes(kv_tokens[span.layers.start // each]))
    machines = [world.add(f"stage{index}", computer(index)) for index in range(len(kv_tokens))]
    for index, machine in enumerate(machines):
        machine.start(model, layers=f"{index * each}:{(index + 1) * each}", prefix_cache_disk_bytes=1 << 20)
    await world.until_served()
    return machines


async def ask(client, prompt, tokens):
    result = await client.generate(list(prompt), max_new_tokens=tokens, speculation="off")
    assert list(result.token_ids) == SMALL.answer(prompt, tokens)
    return result


@pytest.mark.faults("simulation")
@pytest.mark.parametrize("kv_tokens", [(TIGHT, AMPLE), (AMPLE, TIGHT)])
@simulated
async def test_a_suspended_answer_ends_on_draining_stages_without_another_prefill(world, monkeypatch, kv_tokens):
    machines = await pipeline(world, monkeypatch, *kv_tokens)
    async with world.client() as client:
        answers = asyncio.gather(ask(client, b"a" * 250, 460), ask(client, b"b" * 250, 460))
        await world.until(lambda: machines[-1].computed_rows > 950)
        results, *_ = await asyncio.gather(answers, *(machine.stop() for machine in machines))
    assert sorted(result.stats.reroutes for result in results) == [0, 1]
    assert all(machine.computed_rows < 2 * (250 + 460) + 128 for machine in machines)


@pytest.mark.faults("simulation")
@simulated
async def test_a_switch_waits_for_a_suspended_answer(world, monkeypatch):
    monkeypatch.setattr(ServingPlan, "kv_budget", lambda _, span, *__: span.kv_bytes(TIGHT))
    machine = world.add("desk", Computer(layer_seconds=0.01))
    machine.start(SMALL)
    await world.until_served()
    async with world.client() as client:
        answers = asyncio.gather(ask(client, b"a" * 250, 460), ask(client, b"b" * 250, 460))
        await world.until(lambda: machine.computed_rows > 500)
        world.switch(OTHER)
        assert sorted(result.stats.reroutes for result in await answers) == [0, 1]
    await world.until_served(OTHER, seconds=30)


@simulated
async def test_an_idle_conversation_without_prefix_caching_gives_way_and_then_goes_on(world, monkeypatch):
    await pipeline(world, monkeypatch, TIGHT)
    async with world.client(keep=False) as client, client.conversation(positions=900, speculation="off") as chat:
        text = []
        for turn in (b"a" * 700, b"b"):
            async for _ in chat.ask(list(turn), max_new_tokens=4):
                pass
            text += [*turn, *chat.result.token_ids]
            assert text[-4:] == SMALL.answer(text[:-4], 4)
            await ask(client, b"c" * 700, 4)


@pytest.mark.sampled("simulation")
@pytest.mark.parametrize("threat", ["drain", "preemption"])
@simulated
async def test_a_session_is_not_idle_while_a_later_stage_prefills_it(world, monkeypatch, threat):
    first, last = await pipeline(world, monkeypatch, TIGHT, TIGHT)
    async with world.client() as client:
        last.slowdown = 35
        answer = asyncio.create_task(ask(client, b"a" * 700, 4))
        await world.until(lambda: first.computed_rows == 700)
        result, _ = await asyncio.gather(answer, first.stop() if threat == "drain" else ask(client, b"b" * 700, 4))
    assert result.stats.reroutes == 0


@simulated
async def test_a_session_that_waits_for_a_hung_gpu_gives_way_to_its_replacement(world, monkeypatch):
    _, last = await pipeline(world, monkeypatch, TIGHT, TIGHT)
    spare = world.add("spare", Computer(layer_seconds=0.02))
    spare.start(SMALL, layers="4:8")
    await world.until(lambda: spare.served)
    await asyncio.sleep(5)
    async with world.client() as client:
        answer = asyncio.create_task(ask(client, b"a" * 700, 50))
        await world.until(lambda: last.computed_rows > 705)
        last.slowdown = 1e6
        async with asyncio.timeout(60):
            assert (await answer).stats.reroutes == 1
    last.kill()


@pytest.mark.faults("simulation")
@pytest.mark.parametrize("stages", [2, 4])
@simulated
async def test_a_session_is_not_idle_once_a_stalled_stage_prefills_it_again(world, monkeypatch, stages):
    *earlier, last = await pipeline(world, monkeypatch, *[TIGHT] * stages)
    async with world.client() as client:
        last.slowdown = 40 * stages
        answer = asyncio.create_task(ask(client, b"a" * 700, 1))
        await world.until(lambda: all(each.computed_rows == 700 for each in earlier))
        with monkeypatch.context() as stall:
            stall.setattr(ServedSession, "is_advancing", property(lambda session: not session._scheduler.span.ends))
            await asyncio.sleep(15)
        await asyncio.sleep(1 + (stages - 1) * FOLLOW_SECONDS)
        assert not answer.done()
        result, _ = await asyncio.gather(answer, ask(client, b"b" * 700, 1))
    assert result.stats.reroutes == 0


@simulated
async def test_a_cached_prefix_that_cannot_be_copied_gives_way_to_a_prompt_that_fills_the_context(world):
    world.add("desk", Computer(SMALL.parts.size(600).span_bytes(range(8)))).start(SMALL, sizing=Sizing(400, 1))
    await world.until_served()
    async with world.client() as client:
        length = await client.context_length() - 2
        for letter in (b"a", b"b"):
            prompt = list(b"shared".ljust(length, letter))
            assert list((await client.generate(prompt, max_new_tokens=2)).token_ids) == SMALL.answer(prompt, 2)


@pytest.mark.faults("simulation")
@simulated
async def test_a_queue_does_not_stand_still_while_a_later_stage_prefills(world, monkeypatch):
    first, last = await pipeline(world, monkeypatch, TIGHT, AMPLE)
    async with world.client(timeout=15) as client:
        last.slowdown = 80
        answer = asyncio.create_task(ask(client, b"a" * 700, 1))
        await world.until(lambda: first.computed_rows == 700)
        await asyncio.gather(answer, ask(client, b"b" * 700, 1))
    assert first.computed_rows == last.computed_rows == 2 * 700


@pytest.mark.faults("simulation")
@pytest.mark.parametrize("kv_tokens", [(TIGHT, AMPLE), (AMPLE, TIGHT)])
@simulated
async def test_a_queue_does_not_stand_still_while_a_prefill_crosses_a_slow_uplink(world, monkeypatch, kv_tokens):
    def far_apart(index):
        return Computer(place=complex(0.02 * index), uplink_bytes_per_second=20e3)

    first, last = await pipeline(world, monkeypatch, *kv_tokens, model=replace(SMALL, hidden_size=1024), computer=far_apart)
    async with world.client(timeout=15) as client, asyncio.timeout(400):
        answer = asyncio.create_task(ask(client, b"a" * 700, 1))
        await world.until(lambda: first.computed_rows)
        await asyncio.gather(answer, ask(client, b"b" * 700, 1))
    assert first.computed_rows == last.computed_rows == 2 * 700


@simulated
async def test_a_drain_writes_cached_prefixes_while_an_answer_still_runs(world, monkeypatch):
    (machine,) = await pipeline(world, monkeypatch, AMPLE)
    written, commit = [], PrefixStore.commit
    monkeypatch.setattr(PrefixStore, "commit", lambda *arguments: written.append(commit(*arguments)))
    async with world.client() as client:
        await ask(client, b"a" * 300, 1)
        machine.slowdown = 10
        answer = asyncio.create_task(ask(client, b"b", 40))
        await world.until(lambda: machine.computed_rows > 301)
        assert not written
        stopped = asyncio.create_task(machine.stop())
        await world.until(lambda: written, seconds=SAVE_AFTER_SECONDS / 2)
        assert not answer.done()
        await asyncio.gather(answer, stopped)


async def test_an_allocator_does_not_keep_an_unloaded_span_alive():
    scheduler = SimpleNamespace(span=SwappingSpan.register(type("Swapping", (), {}))())
    allocator, span = KvAllocator(scheduler, Quotas(Limits()), 60.0), weakref.ref(scheduler.span)
    assert allocator._swapping is span()
    del scheduler.span
    assert span() is None
