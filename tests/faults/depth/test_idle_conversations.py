"""Without kv_rows, idle conversations leave the card before a short request, where that repays the copies."""

import asyncio

import numpy as np
import pytest

from dsd_engine.llama_cpp.recurrent.checkpoints import PROMPT_TAIL
from dsd_node.stage import idle_prefixes
from testbed.emulation.virtual_gpu.rig import open_rig
from tests.faults.depth.test_kv_residency import DENSE, HYBRID, SLIDING, Agent, assert_nothing_moved, serving, text

pytestmark = pytest.mark.rotating

DEPTH = 4000
DEAR, FREE = 1e-5, 0.0
"""The seconds that a pass takes for each cell. A backend that skips masked cells takes none."""


@pytest.fixture(scope="module")
def rig():
    """The cards run the wheel, which has no kv_rows."""
    with open_rig() as rig:
        yield rig


def charge(monkeypatch, machine, node, cell_seconds):
    """Time the stage's probes by the cells that the card has read, and not by this host's clock."""
    probe = idle_prefixes.time_pass_beside_prefixes

    def timed(span):
        probe(span)
        seconds = 0.02 + cell_seconds * machine.card.counts().passes[-1].cells
        machine.card.reset_counts()
        return seconds

    node.engine.costs.add_probe(1, 0.02 + cell_seconds * 256)
    monkeypatch.setattr(idle_prefixes, "time_pass_beside_prefixes", timed)


async def cells_of_turn(machine, agent, tokens):
    machine.card.reset_counts()
    await agent.turn(tokens)
    return max(each.cells for each in machine.card.counts().passes)


@pytest.mark.parametrize("name", [DENSE, SLIDING, HYBRID])
async def test_a_short_chat_attends_over_its_own_cells_and_the_conversations_stay_cached(rig, name, monkeypatch):
    async with serving(rig, name) as (machine, node, client):
        agents, chat = [Agent(client, seed) for seed in (1, 2, 3)], Agent(client, 4)
        for agent in agents:
            await agent.turn(DEPTH)
        beside_them = await cells_of_turn(machine, chat, 13)
        charge(monkeypatch, machine, node, DEAR)
        alone = await cells_of_turn(machine, chat, 13)
        print(f"{name}: {beside_them} cells without the swap, and {alone} with it")
        assert beside_them > 3 * DEPTH
        assert alone == 256
        replayed = PROMPT_TAIL if name == HYBRID else 1  # A hybrid regenerates from the checkpoint before its prompt's end.
        assert max([await agent.turn(0) for agent in agents]) <= replayed


async def test_nothing_moves_on_a_backend_that_skips_masked_cells(rig, monkeypatch):
    async with serving(rig, DENSE) as (machine, node, client):
        charge(monkeypatch, machine, node, FREE)
        await Agent(client, 1).turn(DEPTH)
        assert await cells_of_turn(machine, Agent(client, 2), 13) > DEPTH
        assert_nothing_moved(machine, node, DENSE)


async def test_agents_of_equal_depth_do_not_swap_each_other_out(rig, monkeypatch):
    async with serving(rig, DENSE) as (machine, node, client):
        charge(monkeypatch, machine, node, DEAR)
        agents = [Agent(client, seed) for seed in (1, 2, 3, 4)]
        for tokens in DEPTH, 100, 100:
            for agent in agents:
                await agent.turn(tokens)
        assert_nothing_moved(machine, node, DENSE)


@pytest.mark.parametrize("cache_tokens", [None, 2 * DEPTH], ids=["with room", "without"])
async def test_conversations_that_share_a_system_prompt_leave_only_if_the_budget_holds_them_apart(
    rig, cache_tokens, monkeypatch
):
    async with serving(rig, DENSE) as (machine, node, client):
        agents = [Agent(client, seed, text(DEPTH, 0)) for seed in (1, 2, 3)]
        for agent in agents:
            await agent.turn(100)
        if cache_tokens:
            node.service._quotas.grant(node.engine.span.kv_bytes(cache_tokens))
        charge(monkeypatch, machine, node, DEAR)
        assert (await cells_of_turn(machine, Agent(client, 4), 13) == 256) == (cache_tokens is None)
        assert len(node.service._kv_allocator.kept) == 4


async def test_an_abandoned_conversation_stops_slowing_passes_and_returns_between_them(rig):
    async with serving(rig, DENSE) as (machine, node, client):
        agent, chat, allocator = Agent(client, 1), Agent(client, 2), node.service._kv_allocator
        await agent.turn(20_000)
        await chat.turn(100)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(idle_prefixes, "ABANDONED_SECONDS", 1e-6)
            await allocator.drop_expired(asyncio.get_running_loop().time())
        machine.card.reset_counts()
        assert await chat.turn(10) == 0
        assert max(each.cells for each in machine.card.counts().passes) == 256

        turn, uploaded = asyncio.create_task(agent.turn(10)), []
        while not turn.done():
            uploaded.append(await node.engine.run(lambda: machine.card.counts().up.kv.nbytes))
        assert await turn == 0
        assert 0 < max(np.diff(uploaded)) <= node.engine.span.kv_bytes(2 * 1024), "no other job waits for more"
