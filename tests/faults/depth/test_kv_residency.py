"""A conversation's KV cache stays on the card from turn to turn, and moves in few, short copies if it must."""

import asyncio
from contextlib import asynccontextmanager

import numpy as np
import pytest

from dsd_core.errors import OutOfCapacity
from dsd_engine.llama_cpp.recurrent.checkpoints import PROMPT_TAIL
from dsd_engine.model.prefix_archive import BLOCK_TOKENS
from dsd_node.stage.disk import cache
from testbed.emulation.virtual_gpu.card import GIB, MIB
from testbed.emulation.virtual_gpu.machine import mac, pc
from tests.conftest import InProcessSwarm, eventually
from tests.node.stage.disk.restarts import Machines
from tests.swarm_client import swarm_client
from tests.virtual_gpu import Planned

pytestmark = pytest.mark.rotating

LAYERS, ANSWER = 4, 12
DENSE, SLIDING, HYBRID = "Qwen3-30B-A3B", "gpt-oss-120B", "Qwen3.5-27B"
SLIDE_SHARE = 1 / 256
"""A sliding window moves by saving and restoring one cell, at most once in 256 tokens."""


def text(length, seed):
    return np.random.default_rng(seed).integers(10_000, 100_000, length).tolist()


class Agent:
    """A conversation whose next prompt leaves the last answer out, as a chat template does with reasoning."""

    def __init__(self, client, seed, system=(), caller=""):
        self.client, self.seed, self.prompt, self.caller = client, seed, list(system), caller

    async def turn(self, tokens, *, dropped=0):
        """Replace the last `dropped` tokens with new ones, and return how many old ones were prefilled again."""
        self.seed += 1000
        old = self.prompt[: len(self.prompt) - dropped]
        self.prompt = old + text(tokens, self.seed)
        self.result = await self.client.generate(self.prompt, max_new_tokens=ANSWER, caller=self.caller)
        return len(old) - self.result.stats.cached_tokens


@asynccontextmanager
async def serving(rig, name, spec=None, context=32_768):
    """Yield a machine that serves the model, its node, and a client."""
    machine, model, swarm = rig.machine(spec or pc(16)), Planned(rig.model(name, layers=LAYERS), context), InProcessSwarm()
    machine.card.set_time_scale(0)
    with machine.entered():
        try:
            node = await swarm.start(model, range(LAYERS), keep_seconds=1800.0)
            async with swarm_client(swarm.addresses, str(model), "none", audit=None) as client:
                machine.card.reset_counts()
                yield machine, node, client
        finally:
            await swarm.stop()


def assert_nothing_moved(machine, node, name):
    counts = machine.card.counts()
    slid = (name == SLIDING) * node.engine.span.kv_bytes(1) * counts.rows * SLIDE_SHARE
    assert counts.down.kv.nbytes <= slid
    assert counts.up.kv.nbytes <= slid


@pytest.mark.parametrize(
    ("name", "spec"),
    [(DENSE, pc(16)), (SLIDING, pc(16)), (HYBRID, pc(16)), (DENSE, mac(32))],
    ids=["dense", "sliding", "hybrid", "mac"],
)
async def test_a_conversation_grows_in_place_over_30_turns_beside_a_chat(rig, name, spec):
    async with serving(rig, name, spec) as (machine, node, client):
        agent, chat = Agent(client, 1), Agent(client, 2, caller="second user")
        replayed = PROMPT_TAIL * (name == HYBRID)  # from the checkpoint of the previous prompt
        await agent.turn(1500)
        allocations = len(machine.card.counts().allocations)
        for _ in range(30):
            assert await agent.turn(900) <= replayed
            assert await chat.turn(30) <= replayed
        assert len(machine.card.counts().allocations) == allocations
        assert_nothing_moved(machine, node, name)


@pytest.mark.parametrize("name", [DENSE, SLIDING])
async def test_regenerated_edited_and_shortened_turns_move_nothing(rig, name):
    async with serving(rig, name) as (machine, node, client):
        agent = Agent(client, 1)
        await agent.turn(20_000)
        for _ in range(10):  # more versions than stay resident
            assert await agent.turn(0) == 1, "regenerated"
            assert await agent.turn(400, dropped=100) == 0, "edited"
            assert await agent.turn(0, dropped=200) == 1, "shortened"
        assert_nothing_moved(machine, node, name)


@pytest.mark.parametrize("name", [DENSE, SLIDING])
async def test_four_agents_share_a_system_prompt_and_keep_their_conversations(rig, name):
    async with serving(rig, name) as (machine, node, client):
        agents = [Agent(client, seed, text(10_000, 0)) for seed in range(1, 5)]
        assert [await agent.turn(20) for agent in agents] == [10_000, 0, 0, 0]
        for agent in agents:
            agent.prompt += agent.result.token_ids[:-1]
        for _ in range(3):
            assert [await agent.turn(1000) for agent in agents] == [0] * 4
            assert await asyncio.gather(*(agent.turn(1000) for agent in agents)) == [0] * 4
        assert_nothing_moved(machine, node, name)
        assert max(each.cells for each in machine.card.counts().passes) < 10_000 + 4 * 6500


async def test_a_first_prefill_downloads_only_its_hidden_states(rig, new_swarm):
    model, machines = Planned(rig.model(DENSE, layers=LAYERS)), [rig.machine(pc(12)) for _ in range(2)]
    for machine, layers in zip(machines, (range(2), range(2, 4)), strict=True):
        machine.card.set_time_scale(0)
        with machine.entered():
            node = await new_swarm.start(model, layers, keep_seconds=600.0)
        machine.card.reset_counts()
    async with swarm_client(new_swarm.addresses, str(model), "none", audit=None) as client:
        await Agent(client, 1).turn(15_000)
    ratio = sum(machine.card.counts().down.nbytes for machine in machines) / (15_000 * 4 * node.engine.span.hidden_size)
    print(f"downloaded {ratio:.3f} times the hidden states")
    assert 1 <= ratio <= 1.1


async def test_an_idle_card_gets_its_memory_back(rig):
    async with serving(rig, DENSE) as (machine, node, client):
        free, now = machine.card.free_bytes, asyncio.get_running_loop().time
        await Agent(client, 1).turn(100)
        assert machine.card.free_bytes < free - GIB
        await node.service._kv_allocator.drop_expired(now() + 1800)
        assert machine.card.free_bytes == free


@pytest.mark.parametrize("name", [DENSE, SLIDING])
async def test_a_card_that_fills_up_in_mid_turn_changes_nothing(rig, name):
    async with serving(rig, name) as (machine, node, client):
        agent = Agent(client, 1)
        await agent.turn(2000)
        turn = asyncio.create_task(agent.turn(10_000))
        await eventually(lambda: machine.card.counts().rows > 3000)
        with machine.card.filled():
            assert [await turn, await agent.turn(10_000)] == [0, 0]
        assert_nothing_moved(machine, node, name)


@pytest.mark.parametrize("name", [DENSE, SLIDING])
async def test_a_conversation_survives_a_refusal_by_a_full_card(rig, name):
    async with serving(rig, name) as (machine, node, client):
        agent, pass_rows = Agent(client, 1), node.engine.span.max_pass_rows
        with machine.card.filled(leaving=64 * MIB):
            await agent.turn(2000)
            assert node.engine.span.max_pass_rows == pass_rows, "spare cells never cost rows"
        with machine.card.filled():
            with pytest.raises(OutOfCapacity, match=r"^[^\n]*close other programs[^\n]*$"):
                await agent.turn(30_000)
            assert await agent.turn(100, dropped=30_000) == 0


async def test_without_host_memory_for_a_swap_a_displaced_conversation_is_prefilled_again(rig):
    async with serving(rig, DENSE) as (machine, node, client):
        with machine.card.filled(leaving=64 * MIB):
            first, second = Agent(client, 1), Agent(client, 2)
            await first.turn(10)
        with machine.card.filled():
            most = node.engine.span.context.size.cells * 2 // 3
            await first.turn(most)
            await second.turn(most)
            assert await first.turn(10) == 0, "swapped out and in"
            machine.set_ram(machine.card.host_bytes + MIB)
            assert await second.turn(10) == 0
            assert await first.turn(10) >= most


@pytest.mark.parametrize("name", [DENSE, SLIDING])
async def test_the_disk_gets_only_new_blocks_and_restores_them(rig, name, tmp_path, monkeypatch):
    monkeypatch.setattr(cache, "SAVE_AFTER_SECONDS", 0.0)
    machine = rig.machine(pc(16))
    machines, card = Machines(Planned(rig.model(name, layers=LAYERS)), [range(LAYERS)], tmp_path), machine.card
    card.set_time_scale(0)
    with machine.entered():
        async with machines.running() as client:
            agent, span = Agent(client, 1), machines.swarm.nodes[0].engine.span
            await agent.turn(20_000)
            await machines.until_saved(len(agent.prompt) + ANSWER - 1)
            card.reset_counts()
            before = set(machines.files("*.block"))
            for _ in range(5):
                monkeypatch.setattr(cache, "SAVE_AFTER_SECONDS", 1000.0)
                assert await agent.turn(1000) == 0
                monkeypatch.setattr(cache, "SAVE_AFTER_SECONDS", 0.0)
                await machines.until_saved(len(agent.prompt) + ANSWER - 1)
            monkeypatch.setattr(cache, "SAVE_AFTER_SECONDS", 1000.0)
            await agent.turn(1000)  # The stop evicts it unsaved.
        assert len(machines.files("*.prefix")) == 1, "each turn replaces the one before"
        written = sum(path.stat().st_size for path in set(machines.files("*.block")) - before)
        # A block is saved once more, without its sliding layers, when the window has passed it.
        limit = 6 * span.kv_bytes(1000 + BLOCK_TOKENS) * (1.6 if name == SLIDING else 1.01)
        new = 6 * span.kv_bytes(1000)
        print(f"downloaded {card.counts().down.kv.nbytes / new:.2f} and wrote {written / new:.2f} times the new tokens")
        assert max(written, card.counts().down.kv.nbytes) <= limit
        async with machines.running() as agent.client:
            card.reset_counts()
            assert await agent.turn(100) < 64
            counts = card.counts()
        assert counts.up.kv.nbytes <= 1.01 * span.kv_bytes(len(agent.prompt))
        assert counts.up.kv.count <= 3 * 2 * LAYERS * len(agent.prompt) / 1024
