"""A draft head reads a prompt in large passes, whose attention mask the memory plan includes."""

from dataclasses import replace

import pytest

from dsd_engine.weights.gguf.draft_heads import MTP_PASS_ROWS
from testbed.emulation.virtual_gpu.counts import Role
from testbed.emulation.virtual_gpu.machine import pc
from tests.swarm_client import swarm_client
from tests.virtual_gpu import Planned, span_on

MIXTURE = "Qwen3.6-35B-A3B"
PROMPT = list(range(1000, 1000 + 8 * MTP_PASS_ROWS + 10))


async def test_the_head_prefills_in_large_passes_without_logits(rig, new_swarm):
    machine, model = rig.machine(pc(24)), Planned(rig.model(MIXTURE, layers=4))
    with machine.entered():
        await new_swarm.start(model, range(4))
        async with swarm_client(new_swarm.addresses, str(model)) as client:
            machine.card.reset_counts()
            await client.generate(PROMPT, max_new_tokens=8, speculation="blocking", lookahead=3)
    of_head = machine.card.counts().passes_of(Role.HEAD)
    assert [each.rows for each in of_head[:8]] == [MTP_PASS_ROWS] * 8
    assert not any(each.logits for each in of_head[:8])


@pytest.mark.parametrize("name", [MIXTURE, "Qwen3.5-27B-MTP"])
def test_the_heads_compute_buffer_grows_with_the_context_as_planned(rig, name):
    machine, model = rig.machine(pc(24)), rig.model(name, layers=4)
    with span_on(machine, model, range(4)) as span:
        runtime = Planned(model).runtime()
        planned = runtime.parts().scratch_token_bytes - replace(runtime, head=None).parts().scratch_token_bytes
        machine.card.reset_counts()
        span.reserve(120_000)
        buffer = machine.card.counts().allocations[-1].nbytes
        assert planned * span.context.size.cells < buffer < planned * span.context.size.cells + (64 << 20)
