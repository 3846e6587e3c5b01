"""With kv_rows, idle conversations slow others only in a q8_0 KV cache, which CUDA converts up to its highest cell in use."""

import pytest

from dsd_engine.llama_cpp.recurrent.checkpoints import PROMPT_TAIL
from testbed.emulation.virtual_gpu.rig import open_rig
from tests.faults.depth import test_kv_residency
from tests.faults.depth.test_idle_conversations import cells_of_turn, charge
from tests.faults.depth.test_kv_residency import HYBRID, Agent, assert_nothing_moved, serving
from tests.faults.gguf.source_build import library_1_0
from tests.virtual_gpu import Planned

DEPTH, CHAT = 24_000, 13
CELL_SECONDS = 0.010 / 32_768
"""The conversion in all layers of Qwen3.8 27B on cards of 12 GB. The virtual GPU runs no kernel, so the probe is told this."""


class Quantised(Planned):
    def runtime(self, device="auto"):
        runtime = self.source.runtime(device)._with_kv_type("q8_0")
        return runtime.planned(runtime.machine, self._workload)


@pytest.fixture(scope="module")
def rig():
    with open_rig(library_1_0()) as rig:
        yield rig


async def test_a_short_chat_converts_only_its_own_cells_and_the_conversation_stays_cached(rig, monkeypatch):
    monkeypatch.setattr(test_kv_residency, "Planned", Quantised)
    async with serving(rig, HYBRID) as (machine, node, client):
        agent = Agent(client, 1)
        await agent.turn(DEPTH)
        charge(monkeypatch, machine, node, CELL_SECONDS)
        assert await cells_of_turn(machine, Agent(client, 2), CHAT) == 256
        assert await agent.turn(10) <= PROMPT_TAIL, "a hybrid resumes from the checkpoint before the end of its prompt"


async def test_nothing_moves_in_an_f16_kv_cache(rig, monkeypatch):
    async with serving(rig, HYBRID) as (machine, node, client):
        await Agent(client, 1).turn(DEPTH)
        charge(monkeypatch, machine, node, CELL_SECONDS)
        await Agent(client, 2).turn(CHAT)
        assert_nothing_moved(machine, node, HYBRID)
