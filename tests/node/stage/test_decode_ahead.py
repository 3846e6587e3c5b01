"""A node with the whole model decodes ahead within its client's grant."""

import asyncio

import pytest

from dsd_client import Client
from dsd_core.errors import ProtocolError
from dsd_core.speculation.ahead.node_decoder import StreamVerdicts
from dsd_core.speculation.frames import MAX_AHEAD_TOKENS, Grant
from dsd_core.wire.ahead import grant_to_wire
from dsd_node.stage.scheduler import Scheduler
from dsd_node.stage.session import ServedSession
from tests.conftest import InProcessSwarm, TinyModel, eventually
from tests.node.conftest import RawSession, close_session, open_raw

PROMPT = [5, 6, 7, 8, 9, 10]
TIP = len(PROMPT)


@pytest.fixture
def passes(monkeypatch: pytest.MonkeyPatch) -> list[object]:
    """The tree of each frame that the scheduler is given."""
    seen: list[object] = []
    compute = Scheduler.compute

    def watched(scheduler, tree, *others, **named):
        seen.append(tree)
        return compute(scheduler, tree, *others, **named)

    monkeypatch.setattr(Scheduler, "compute", watched)
    return seen


async def begin_run(session: RawSession, tokens: int, max_tokens: int = 100, after: int = TIP) -> None:
    ids = list(range(1, TIP + 1))
    grant = grant_to_wire(Grant(after, tokens, max_tokens))
    wanted = [each == TIP for each in ids]
    await session.send(nodes=ids, parents=[0, *ids[:-1]], tokens=PROMPT, wants_verdict=wanted, keep=TIP, grant=grant)


async def renew(session: RawSession, tokens: int) -> None:
    await session.send(grant=grant_to_wire(Grant(TIP, tokens)))


async def choices(session: RawSession, count: int) -> list[int]:
    return [(await session.verdict()).choice for _ in range(count)]


async def test_a_stalled_client_pauses_the_node_at_its_grant(
    one_stage: InProcessSwarm, target: TinyModel, passes: list[object]
) -> None:
    async with open_raw(one_stage.nodes) as session:
        await begin_run(session, 5)
        answer = await choices(session, 1 + 5)
        await asyncio.sleep(0.05)
        assert len(passes) == 1 + 5
        await renew(session, 8)
        answer += await choices(session, 3)
        assert await session.nothing(0.05)
    target.greedy(PROMPT, 9).assert_same(answer)
    assert len(passes) == 1 + 8


async def test_a_vanished_client_ends_the_run_and_frees_its_memory(one_stage: InProcessSwarm, passes: list[object]) -> None:
    async with open_raw(one_stage.nodes) as session:
        await begin_run(session, 100)
        await choices(session, 2)
    await one_stage.is_free()
    computed = len(passes)
    await asyncio.sleep(0.05)
    assert len(passes) == computed < 100


async def test_a_client_that_stopped_behind_the_node_continues_from_its_own_tip(
    one_stage: InProcessSwarm, target: TinyModel
) -> None:
    async with open_raw(one_stage.nodes) as session:
        await begin_run(session, 8)
        first, second, *_ = [await session.verdict() for _ in range(1 + 8)]
        session.next_id = Grant(TIP, 8).last_id + 1
        await session.send_run([second.choice + 1], second.node, keep=session.next_id)
        assert await choices(session, 1) == list(target.greedy([*PROMPT, first.choice, second.choice + 1], 1).token_ids)


async def test_a_run_ends_at_the_sessions_kv_capacity(one_stage: InProcessSwarm, passes: list[object]) -> None:
    async with open_raw(one_stage.nodes, capacity=TIP + 5) as session:
        await begin_run(session, 20)
        await choices(session, 1 + 4)
        assert await session.nothing(0.05)
    assert len(passes) == 1 + 4


@pytest.mark.parametrize(
    ("tokens", "after", "cause"), [(MAX_AHEAD_TOKENS + 1, TIP, "at most 256 tokens ahead"), (4, TIP - 1, "the last row")]
)
async def test_an_invalid_grant_is_refused(one_stage: InProcessSwarm, tokens: int, after: int, cause: str) -> None:
    async with open_raw(one_stage.nodes) as session:
        await begin_run(session, tokens, after=after)
        error = await session.failure()
    assert isinstance(error, ProtocolError)
    assert cause in str(error)


async def test_a_stage_with_part_of_the_model_refuses_a_grant(two_stages: InProcessSwarm) -> None:
    async with open_raw(two_stages.nodes) as session:
        await begin_run(session, 4)
        assert "only a stage with the whole model" in str(await session.failure())
        await close_session(two_stages.nodes[1], session.session_id)  # No stream has reached it.


async def test_a_run_gets_no_more_passes_than_a_session_that_starts_later(
    one_stage: InProcessSwarm, passes: list[object]
) -> None:
    async with open_raw(one_stage.nodes) as first, open_raw(one_stage.nodes) as second:
        await begin_run(first, 60)
        await begin_run(second, 20, max_tokens=20)
        await choices(second, 1 + 20)
        await eventually(lambda: len(passes) == 2 + 60 + 20)
    turns = [index for index, tree in enumerate(passes) if tree is not passes[0]]
    assert turns[-1] - turns[1] <= 2 * 20


async def test_the_prefix_cache_holds_the_clients_text_after_a_stop_behind_the_node(
    new_swarm: InProcessSwarm, target: TinyModel
) -> None:
    await new_swarm.start(target, range(target.source.shape.num_layers), keep_seconds=600.0)
    async with Client(new_swarm.addresses, str(target), "none") as client:
        whole = await client.generate(PROMPT, max_new_tokens=40, caller="other")
        stop = whole.tokens[6].text + whole.tokens[7].text
        first = await client.generate(PROMPT, max_new_tokens=40, stop=[stop])
        longer = [*PROMPT, *first.token_ids, 1, 2]
        second = await client.generate(longer, max_new_tokens=8)
    assert first.stats.schedule == "decoding ahead"
    assert first.text == whole.text[: whole.text.index(stop)]
    target.greedy(longer, 8).assert_same(second.token_ids)
    assert second.stats.cached_tokens >= len(PROMPT) + len(first.token_ids) - 1


async def test_a_node_that_repeats_a_streamed_message_is_replaced(
    new_swarm: InProcessSwarm, target: TinyModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    stream, has_repeated = ServedSession._stream, asyncio.Event()

    def repeat_once(session: ServedSession, message: StreamVerdicts) -> None:
        stream(session, message)
        if message.run.offset == 3 and not has_repeated.is_set():
            has_repeated.set()
            stream(session, message)

    monkeypatch.setattr(ServedSession, "_stream", repeat_once)
    for _ in range(2):
        await new_swarm.start(target, range(target.source.shape.num_layers))
    async with Client(new_swarm.addresses, str(target), "none") as client:
        chunks = [chunk async for chunk in client.stream(PROMPT, max_new_tokens=12)]
    target.greedy(PROMPT, 12).assert_same([token.id for chunk in chunks for token in chunk.tokens])
    assert chunks[0].route != chunks[-1].route
