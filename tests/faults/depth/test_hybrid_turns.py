"""An agent's turns on a hybrid with a draft head. Each prompt departs from the cached answer before it."""

from random import Random

from testbed.emulation.virtual_gpu.counts import Role
from testbed.emulation.virtual_gpu.machine import pc
from tests.conftest import eventually
from tests.swarm_client import swarm_client
from tests.virtual_gpu import Planned

LAYERS, DEPTH, NEW_TOKENS, ANSWER = 64, 60_000, 900, 16
STATE_BYTES = 150 << 20
THINK = [5, 6]
"""The end of a prompt, which the template drops from the history with the reasoning."""
EXTRA_ROWS = 16 + 8 * ANSWER
"""A bound on the rows from a checkpoint to the new tokens, and on an answer's drafts with their replays."""


def text(tokens, seed):
    return Random(seed).choices(range(20_000, 200_000), k=tokens)


def assert_costs_only(new_tokens, counts):
    assert (counts.down.kv.nbytes, counts.up.kv.nbytes, counts.allocations) == (0, 0, [])
    assert counts.up.states.nbytes <= STATE_BYTES  # One checkpoint is restored, and a few are taken.
    assert counts.down.states.nbytes <= 4 * STATE_BYTES
    assert new_tokens <= counts.rows <= new_tokens + EXTRA_ROWS
    assert len(counts.passes) <= new_tokens / 64 + 2 * ANSWER
    assert 0 < sum(each.rows for each in counts.passes_of(Role.HEAD)) <= new_tokens + EXTRA_ROWS


async def test_turns_of_a_hybrid_with_a_head_cost_their_new_tokens(rig, new_swarm):
    machine, model = rig.machine(pc(32)), Planned(rig.model("Qwen3.5-27B-MTP", LAYERS), context=2 * DEPTH)
    machine.card.set_time_scale(0)
    with machine.entered():
        node = await new_swarm.start(model, range(LAYERS), keep_seconds=1800)

    async def turn(history):
        machine.card.reset_counts()
        await client.generate([*history, *THINK], max_new_tokens=ANSWER, temperature=0, speculation="blocking", lookahead=3)
        await eventually(lambda: node.sessions == 0)
        return machine.card.counts()

    async with swarm_client(new_swarm.addresses, str(model), "recall", memory_of_answers=False) as client:
        history, chat = text(DEPTH, "system"), []
        first = await turn(history)
        assert first.rows <= DEPTH + EXTRA_ROWS
        assert (
            first.down.nbytes - first.down.states.nbytes < 1.1 * DEPTH * 4 * node.engine.span.hidden_size
        )  # The head reads each hidden state.
        assert first.down.states.nbytes < STATE_BYTES * (20 + DEPTH / 1024)

        for number in range(3):
            history += text(NEW_TOKENS, number)
            assert_costs_only(NEW_TOKENS, counts := await turn(history))
            assert counts.passes_of(Role.HEAD)[-1].position > DEPTH  # The head has kept its context.
            chat += text(200, f"chat {number}")
            assert_costs_only(200, await turn(chat))

        assert_costs_only(0, await turn(history))  # The answer is regenerated.
        history[-NEW_TOKENS // 2 :] = text(NEW_TOKENS // 2, "edited")
        assert_costs_only(NEW_TOKENS, await turn(history))
        assert_costs_only(NEW_TOKENS, await turn(history + text(NEW_TOKENS, "last")))


async def test_a_second_chat_costs_the_target_and_its_head_only_their_new_tokens(rig, new_swarm):
    machine, model = rig.machine(pc(32)), Planned(rig.model("Qwen3.5-27B-MTP", LAYERS), context=2 * DEPTH)
    machine.card.set_time_scale(0)
    with machine.entered():
        node = await new_swarm.start(model, range(LAYERS), keep_seconds=1800)
    system, options = text(20_000, "system"), {"temperature": 0, "speculation": "blocking", "lookahead": 3}
    async with swarm_client(new_swarm.addresses, str(model), "recall", memory_of_answers=False) as client:
        for chat in range(2):
            machine.card.reset_counts()
            await client.generate(system + text(NEW_TOKENS, chat), max_new_tokens=ANSWER, boundaries=[len(system)], **options)
            await eventually(lambda: node.sessions == 0)
    counts = machine.card.counts()
    assert NEW_TOKENS <= counts.rows <= NEW_TOKENS + EXTRA_ROWS
    assert sum(each.rows for each in counts.passes_of(Role.HEAD)) <= NEW_TOKENS + EXTRA_ROWS
    assert counts.passes_of(Role.HEAD)[-1].position > len(system)  # The head reads the system prompt too.
