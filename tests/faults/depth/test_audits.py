"""An audit of a long conversation on virtual GPUs, where the first stage is in both pipelines."""

import random

import pytest

from testbed.emulation.virtual_gpu.machine import pc
from tests.client.swarm.session.test_auditing import heard
from tests.client.swarm.session.test_default_audits import draw, known_stages, pin_route  # noqa: F401
from tests.swarm_client import swarm_client
from tests.virtual_gpu import Planned

pytestmark = pytest.mark.rotating

DEPTH, STEP, ANSWER = 4096, 128, 8
TEXT = random.Random(1).choices(range(1000, 20_000), k=DEPTH + 3 * STEP)


@pytest.mark.parametrize("name", ["Qwen3-30B-A3B", "gpt-oss-120B"])
async def test_an_audit_computes_the_context_once_and_leaves_the_conversation_on_the_gpu(rig, new_swarm, draw, name):  # noqa: F811
    path, machines = rig.model(name, layers=4), [rig.machine(pc(24)) for _ in range(3)]
    for machine, layers in zip(machines, (range(2), range(2, 4), range(2, 4)), strict=True):
        machine.card.set_time_scale(0)
        with machine.entered():
            await new_swarm.start(Planned(path, sessions=2), layers, keep_seconds=600)
    shared, _, spare = (machine.card for machine in machines)
    async with swarm_client(new_swarm.addresses, str(path), "none") as client:
        pin_route(client, new_swarm.nodes[1:])
        for turn in range(4):
            draw.value = 0 if turn == 2 else 1
            if turn == 2:
                shared.reset_counts()
                spare.reset_counts()
            result = await client.generate(TEXT[: DEPTH + turn * STEP], max_new_tokens=ANSWER, temperature=0)
            await heard(client._shared.auditor, 300)
        assert client._shared.auditor.blocks_passed == 6
    assert result.stats.cached_tokens == DEPTH + 2 * STEP
    assert DEPTH < spare.counts().rows <= DEPTH + 3 * STEP
    # Each move of a sliding window copies one token.
    allowed = new_swarm.nodes[0].engine.span.kv_bytes(ANSWER) if name == "gpt-oss-120B" else 0
    assert max(shared.counts().down.kv.nbytes, shared.counts().up.kv.nbytes) <= allowed
