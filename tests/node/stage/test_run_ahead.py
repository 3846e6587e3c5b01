"""A node with the whole model computes the next token of plain decoding before it is asked for."""

import asyncio

import pytest

from dsd_core.speculation.frames import Frame
from dsd_node.stage.run_ahead import RunAhead
from dsd_node.stage.scheduler import Scheduler
from testbed.simulation.world import simulated
from tests.conftest import InProcessSwarm, TinyModel, eventually
from tests.node.conftest import RawSession, open_raw

PROMPT = [5, 6, 7, 8, 9, 10]


@pytest.fixture
def computed(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The first node of each frame that the engine is given."""
    seen: list[int] = []
    compute = Scheduler.compute

    def watched(engine: Scheduler, tree: object, memory: object, frame: Frame, *others: object, **named) -> object:
        seen.append(frame.nodes[0].id)
        return compute(engine, tree, memory, frame, *others, **named)  # type: ignore[arg-type]

    monkeypatch.setattr(Scheduler, "compute", watched)
    return seen


async def plainly(session: RawSession, new_tokens: int) -> list[int]:
    """Decode as a client does that has no drafts: each token is committed as it is sent."""
    await session.send_run(PROMPT, 0)
    answer = [(await session.verdict()).choice]
    while len(answer) < new_tokens:
        await session.send_run(answer[-1:], session.next_id - 1, keep=session.next_id)
        answer.append((await session.verdict()).choice)
    return answer


async def test_run_ahead_computes_each_token_once_plus_one_extra(
    one_stage: InProcessSwarm, target: TinyModel, computed: list[int]
) -> None:
    async with open_raw(one_stage.nodes) as session:
        target.greedy(PROMPT, 8).assert_same(await plainly(session, 8))
        await eventually(lambda: len(computed) == 9)
    assert computed == [1, *range(len(PROMPT) + 1, len(PROMPT) + 9)]


async def test_an_unpredicted_token_gets_the_correct_verdict(one_stage: InProcessSwarm, target: TinyModel) -> None:
    """The token arrives under the id that the stage gave to its predicted token."""
    async with open_raw(one_stage.nodes) as session:
        *text, expected = PROMPT + await plainly(session, 5)
        last = session.next_id - 1
        for token in (expected + 1, 3, 4):
            [last] = await session.send_run([token], last, keep=last)
            text.append(token)
            assert (await session.verdict()).choice == target.greedy(text, 1).token_ids[0]


@simulated
async def test_a_pending_run_ahead_is_dropped_when_a_different_token_arrives(
    one_stage: InProcessSwarm, target: TinyModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The scheduler reaches the predicted token after the real one has arrived but before its turn. Both have the same id."""
    node, has_come, compute, take = len(PROMPT) + 5, asyncio.Event(), Scheduler.compute, RunAhead.take

    async def compute_late(engine, tree, memory, frame, *others, **named):
        if frame.nodes[0].id == node:
            await has_come.wait()
        return await compute(engine, tree, memory, frame, *others, **named)

    async def take_later(ahead, frame):
        if frame.nodes and frame.nodes[0].id == node:
            has_come.set()
            await asyncio.sleep(0.05)
        return await take(ahead, frame)

    monkeypatch.setattr(Scheduler, "compute", compute_late)
    monkeypatch.setattr(RunAhead, "take", take_later)
    async with open_raw(one_stage.nodes) as session:
        *text, expected = PROMPT + await plainly(session, 5)
        await session.send_run([expected + 1], node - 1, keep=node - 1)
        assert (await session.verdict()).choice == target.greedy([*text, expected + 1], 1).token_ids[0]
        assert list(one_stage.nodes[0].service.sessions.running.values())[-1]._tree.held == node


async def test_stages_with_part_of_the_model_do_not_run_ahead(two_stages: InProcessSwarm, computed: list[int]) -> None:
    async with open_raw(two_stages.nodes) as session:
        await plainly(session, 6)
    assert len(computed) == 2 * 6
