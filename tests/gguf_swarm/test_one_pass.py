"""Sessions share passes through llama.cpp, and none waits for another's prompt; what they hold is promised and given back."""

import asyncio
from time import monotonic

import pytest

from dsd_core.address import Address
from dsd_core.backends.llama_cpp import offload
from dsd_core.backends.llama_cpp.sequences import Pass
from dsd_core.backends.llama_cpp.span import LlamaSpan
from dsd_core.errors import OutOfCapacity
from dsd_core.membership.record import Role, State
from dsd_node.limits.quotas import Limits
from dsd_node.membership.own_record import serving_record
from dsd_node.rpc.stage import kv_budget_bytes
from tests.conftest import InProcessSwarm, eventually
from tests.core.gguf.twin import Twin
from tests.node.conftest import open_raw, refusal

PROMPT = [5, 6, 7, 40, 41]


@pytest.fixture
def passes(monkeypatch: pytest.MonkeyPatch) -> list[list[int]]:
    """How many rows each session has in each pass."""
    seen: list[list[int]] = []
    run = LlamaSpan._run

    def watched(span: LlamaSpan, planned: Pass, frames: object) -> None:
        owners = [row.branches for row in planned.rows]
        seen.append(sorted(owners.count(each) for each in set(owners)))
        run(span, planned, frames)  # type: ignore[arg-type]

    monkeypatch.setattr(LlamaSpan, "_run", watched)
    return seen


async def test_frames_of_several_sessions_go_into_one_pass(
    one_stage: InProcessSwarm, target: Twin, passes: list[list[int]]
) -> None:
    [node] = one_stage.nodes
    async with open_raw([node]) as one, open_raw([node]) as other, open_raw([node]) as third:
        async with node.engine.held_up():
            for session in (one, other, third):
                await session.send_run(PROMPT, 0)
            await eventually(lambda: len(node.engine._queue) == 3)
        choices = [(await session.verdict()).choice for session in (one, other, third)]
    assert passes == [[5, 5, 5]]
    assert choices == target.greedy(PROMPT, 1).token_ids * 3


async def test_a_frame_waits_for_a_session_that_is_back_in_a_moment(one_stage: InProcessSwarm, passes: list[list[int]]) -> None:
    """A tenth of a pass at most, which are made to look long here."""
    [node] = one_stage.nodes
    async with open_raw([node]) as one, open_raw([node]) as other:
        node.engine.times.add(1, 100.0)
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


async def test_a_long_prompt_does_not_hold_up_anothers_tokens(one_stage: InProcessSwarm, passes: list[list[int]]) -> None:
    """They go along with its next part."""
    [node] = one_stage.nodes
    async with open_raw([node], capacity=500) as long, open_raw([node]) as short:
        parent = 0
        async with node.engine.held_up():
            for _ in range(12):
                parent = (await long.send_run([4] * 32, parent, wanted=[]))[-1]
            await eventually(lambda: len(node.engine._queue) == 1)
            await short.send_run([9], 0)
            await eventually(lambda: len(node.engine._queue) == 2)
        await short.verdict()
    assert passes[0] == [1, 32]


async def test_all_that_is_promised_can_be_had(
    new_swarm: InProcessSwarm, target: Twin, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a machine with room for ten thousand positions, the cache that is there already among them."""
    node = await new_swarm.start(target, range(4))
    llama = node.engine.span
    assert isinstance(llama, LlamaSpan)
    monkeypatch.setattr(offload, "available_bytes", lambda: llama.kv_bytes(10_000 - llama._cells))
    promised = kv_budget_bytes(llama, target.source) // llama.kv_bytes(1)
    memories = [await node.engine.reserve(500) for _ in range(promised // 500)]
    assert len(memories) >= 6
    for memory in memories:
        await node.engine.release(memory)


async def test_memory_is_promised_before_it_is_used(new_swarm: InProcessSwarm, target: Twin) -> None:
    """And what a record says of it is true."""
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
        began = monotonic()
        assert isinstance(await refusal(node, capacity=501), OutOfCapacity)
        assert monotonic() - began < 2
        await session.greedy(PROMPT, 3)
    await eventually(lambda: free() == 1000)
    assert node.engine.reserved_bytes == 0
