"""A conversation stays on its GPU between turns. tests/faults/depth has the cases of full size."""

import pytest

from testbed.emulation.virtual_gpu.machine import pc
from tests.swarm_client import swarm_client
from tests.virtual_gpu import Planned

HISTORY, NEW_MESSAGE, ANSWER_TOKENS = list(range(1000, 7000)), list(range(20_000, 20_100)), 8


@pytest.mark.faults("gguf")
async def test_a_next_turn_computes_its_new_tokens_and_moves_no_kv_cache(rig, new_swarm):
    machine, model = rig.machine(pc(12)), Planned(rig.model("Qwen3-30B-A3B", layers=1))
    machine.card.set_time_scale(0)
    with machine.entered():
        await new_swarm.start(model, range(1), keep_seconds=600)
    async with swarm_client(new_swarm.addresses, str(model), "none") as client:
        await client.generate(HISTORY, max_new_tokens=ANSWER_TOKENS)
        machine.card.reset_counts()
        await client.generate(HISTORY + NEW_MESSAGE, max_new_tokens=ANSWER_TOKENS)  # It drops the answer, like reasoning.
    counts = machine.card.counts()
    assert len(NEW_MESSAGE) < counts.rows <= len(NEW_MESSAGE) + ANSWER_TOKENS
    assert counts.up.kv.nbytes == counts.down.kv.nbytes == 0
