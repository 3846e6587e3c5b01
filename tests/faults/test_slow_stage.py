"""A stage so slow that flow control blocks writes to it past their deadline still completes the prefill."""

import time

import pytest

from dsd_node.stage import downstream, inbox
from dsd_node.stage.downstream import Downstream
from tests.client.swarm.session.test_long_prompts import slow_down
from tests.conftest import build_model, save, swarm_of
from tests.swarm_client import swarm_client

pytestmark = pytest.mark.faults("failover")

DEADLINE = 0.5


async def test_backpressure_from_a_slow_stage_ends_no_session(quiet, tokenizer, tmp_path, monkeypatch):
    wide = save(build_model("qwen3", len(tokenizer), hidden_size=8192), tokenizer, tmp_path)
    send, waits = Downstream.send, []

    async def timed_send(self, frame, **kind):
        started = time.monotonic()
        await send(self, frame, **kind)
        waits.append(time.monotonic() - started)

    monkeypatch.setattr(Downstream, "send", timed_send)
    monkeypatch.setattr(downstream, "WRITE_SECONDS", DEADLINE)
    monkeypatch.setattr(inbox, "MAX_QUEUED_ROWS", 1)
    async with swarm_of(wide, 2) as swarm, swarm_client(swarm.addresses, str(wide), "none") as client:
        passes = slow_down(swarm.nodes[1], 2 * DEADLINE)
        await client.generate([5] * 500, max_new_tokens=1)
    assert max(waits) > DEADLINE
    assert sum(passes) == 500
