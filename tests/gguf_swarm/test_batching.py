"""Batching on llama.cpp: shared passes, chunked prefill, and KV cache reservations."""

import asyncio
from itertools import groupby

import pytest

from dsd_core.address import Address
from dsd_core.errors import OutOfCapacity
from dsd_core.membership.record import Role, State
from dsd_engine.llama_cpp.context import LlamaContext
from dsd_engine.llama_cpp.kv_cache.sequences import Pass
from dsd_engine.llama_cpp.planning import offload
from dsd_engine.llama_cpp.span import LlamaSpan
from dsd_node.limits.quotas import Limits
from dsd_node.membership.own_record import serving_record
from dsd_node.rpc.stage import kv_budget_bytes
from dsd_node.stage import chunked_prefill, scheduler
from dsd_node.stage.pass_costs import PassCosts
from dsd_node.stage.prefill_queue import PrefillQueue
from tests.conftest import InProcessSwarm, eventually, time_limit
from tests.engine.weights.gguf.twin import Twin
from tests.node.conftest import open_raw, refusal

PROMPT = [5, 6, 7, 40, 41]


@pytest.fixture
def passes(monkeypatch: pytest.MonkeyPatch) -> list[list[int]]:
    """How many rows each session has in each pass."""
    seen: list[list[int]] = []
    run = LlamaContext.run

    def watched(context: LlamaContext, planned: Pass, frames: object) -> None:
        owners = [row.branches for row in planned.rows]
        seen.append(sorted(owners.count(each) for each in set(owners)))
        run(context, planned, frames)  # type: ignore[arg-type]

    monkeypatch.setattr(LlamaContext, "run", watched)
    return seen


async def test_frames_of_several_sessions_go_into_one_pass(
    one_stage: InProcessSwarm, target: Twin, passes: list[list[int]]
) -> None:
    [node] = one_stage.nodes
    async with open_raw([node]) as one, open_raw([node]) as other, open_raw([node]) as third:
        async with node.engine.held_up():
            for session in (one, other, third):
                await session.send_run(PROMPT, 0)
            await eventually(lambda: len(node.engine._prompts) == 3)
        choices = [(await session.verdict()).choice for session in (one, other, third)]
    assert passes == [[5, 5, 5]]
    assert choices == target.greedy(PROMPT, 1).token_ids * 3


async def test_a_frame_waits_for_a_session_that_returns_within_the_batch_window(one_stage, passes, monkeypatch) -> None:
    [node] = one_stage.nodes
    async with open_raw([node]) as one, open_raw([node]) as other:
        monkeypatch.setattr(PassCosts, "typical_seconds", 15.0)
        for session in (one, other, one, other):
            await session.send_run([9], 0)
            await session.verdict()
        passes.clear()
        await one.send_run([10], 0)
        await asyncio.sleep(0.05)
        assert passes == []
        await other.send_run([10], 0)
        await one.verdict()
        await other.verdict()
    assert passes == [[1, 1]]


async def test_a_group_shares_its_pass_and_goes_on_without_a_closed_or_stalled_session(one_stage, passes, monkeypatch) -> None:
    [node] = one_stage.nodes

    async def take_round(*sessions):
        for session in sessions:
            session.next_id += 1
            await session.send(nodes=[session.next_id], parents=[0], tokens=[9], wants_verdict=[True], groups=1)
        return [await asyncio.wait_for(session.answers.read(), 20) for session in sessions]

    monkeypatch.setattr(PassCosts, "typical_seconds", 600.0)
    async with open_raw([node]) as one, open_raw([node]) as stalled:
        async with open_raw([node]) as closed:
            async with node.engine.held_up():
                answers = asyncio.create_task(take_round(one, stalled, closed))
                await eventually(lambda: len(node.engine._queue) == 3)
            assert {(each.pass_sessions, each.other_rows, each.decoding_sessions) for each in await answers} == {(3, 2, 3)}
            answers = asyncio.create_task(take_round(one, stalled))
            await eventually(lambda: len(node.engine._queue) == 2)
            assert len(passes) == 1
        await answers
        await asyncio.sleep(max(member.absence for member in node.engine._groups._members.values()))  # Then `stalled` is due.
        for pass_seconds in (0.3, 600.0):
            monkeypatch.setattr(PassCosts, "typical_seconds", pass_seconds)
            await take_round(one)
    assert passes == [[1, 1, 1], [1, 1], [1], [1]]


@pytest.mark.parametrize(("rows", "expected"), [(80, [[1], *[[16]] * 5]), (32, [[1, 15], [17]])])
async def test_a_decode_frame_goes_before_a_long_prompt_and_with_a_short_one(one_stage, passes, monkeypatch, rows, expected):
    [node] = one_stage.nodes
    monkeypatch.setattr(chunked_prefill, "prefill_budget", lambda _, load, rows=6: 64 if load.decode_seconds is None else rows)
    monkeypatch.setattr(chunked_prefill, "DECODING_SECONDS", 600.0)
    async with open_raw([node], capacity=500) as long, open_raw([node]) as short:
        async with node.engine.held_up():
            await long.send_run([4] * rows, 0)
            await eventually(lambda: len(node.engine._prompts) == 1)
            await short.send_run([9], 0)
            await eventually(lambda: len(node.engine._queue) == 1)
        await short.verdict()
        await long.verdict()
    assert passes == expected, "on a CPU, a budget of six rows is filled up to a kernel's width"


async def test_prompts_finish_one_after_another_with_the_same_tokens_as_alone(one_stage, target, monkeypatch) -> None:
    [node] = one_stage.nodes
    monkeypatch.setattr(chunked_prefill, "prefill_budget", lambda *_: 8)
    monkeypatch.setattr(scheduler, "NEXT_CHUNK_SHARE", 1e6)
    prompts, order, record = [PROMPT[1:] * 18, PROMPT[:4] * 12], [], node.engine._record_pass
    vars(node.engine._prompts).update(vars(PrefillQueue()))  # The scheduler shares its queue, so it is reset in place.
    monkeypatch.setattr(node.engine, "_record_pass", lambda items, _: (order.append(items[0].waiting.tree), record(items, _)))
    async with open_raw([node], capacity=100) as long, open_raw([node]) as short:
        async with node.engine.held_up():
            await long.send_run(prompts[0], 0)
            await short.send_run(prompts[1], 0)
            await eventually(lambda: len(node.engine._prompts) == 2)
        choices = [(await session.verdict()).choice for session in (long, short)]
    assert [len(list(run)) for _, run in groupby(order)] == [3, 5]
    assert choices == [target.greedy(prompt, 1).token_ids[0] for prompt in prompts]


async def test_verdicts_report_the_other_sessions_of_their_pass(one_stage) -> None:
    [node] = one_stage.nodes
    async with open_raw([node]) as one, open_raw([node]) as other:
        async with node.engine.held_up():
            await one.send_run([9], 0)
            await other.send_run([9], 0)
            await eventually(lambda: len(node.engine._queue) == 2)
        together = await one.answers.read()
        await other.verdict()
        await one.send_run([10], 1)
        alone = await one.answers.read()
    assert (together.other_sessions, alone.other_sessions) == (1, 0)


async def test_the_whole_kv_cache_budget_can_be_reserved(
    new_swarm: InProcessSwarm, target: Twin, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The machine has memory for 10,000 positions, including the cache that is already allocated."""
    node = await new_swarm.start(target, range(4))
    llama = node.engine.span
    assert isinstance(llama, LlamaSpan)
    monkeypatch.setattr(offload, "available_bytes", lambda: llama.kv_bytes(10_000 - llama.context.size.cells))
    promised = kv_budget_bytes(llama, target.source) // llama.kv_bytes(1)
    memories = [await node.engine.reserve(500) for _ in range(promised // 500)]
    assert len(memories) >= 6
    for memory in memories:
        await node.engine.release(memory)


async def test_kv_cache_is_reserved_up_front_and_the_record_shows_the_free_positions(
    new_swarm: InProcessSwarm, target: Twin
) -> None:
    position_bytes = 4 * 2 * 2 * 8 * 2  # layers, keys and values, heads, their width, 16 bits
    node = await new_swarm.start(target, range(4), Limits(1000 * position_bytes, peer_share=1.0))
    assert node.engine.span.kv_bytes(1) == position_bytes

    def free() -> int:
        where = (Address.parse(node.address),)
        quotas = node.service._quotas
        said = serving_record(Role.TARGET, where, State.SERVING, target.source, node.engine, quotas)
        return said.capacity.free_positions

    assert free() == 1000
    async with open_raw([node], capacity=100) as session:  # who has never been served gets an eighth
        await session.greedy(PROMPT, 1)
    await new_swarm.is_free()
    async with open_raw([node], capacity=500) as session:
        assert (node.engine.reserved_bytes, free()) == (500 * position_bytes, 500)
        async with time_limit(2):
            assert isinstance(await refusal(node, capacity=501), OutOfCapacity)
        await session.greedy(PROMPT, 3)
    await eventually(lambda: free() == 1000)
    assert node.engine.reserved_bytes == 0
