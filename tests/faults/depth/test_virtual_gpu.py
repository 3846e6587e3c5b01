"""The virtual GPU itself: other tests rely on its counts."""

import numpy as np
import pytest

from dsd_engine.model import host_memory
from dsd_engine.weights.gguf.recurrent import MAX_SNAPSHOTS
from testbed.emulation.virtual_gpu.card import MIB, CardSpec
from testbed.emulation.virtual_gpu.counts import Role
from testbed.emulation.virtual_gpu.machine import MachineSpec, mac, pc, strix_halo
from tests.engine.llama_cpp.recurrent.random_trees import prefill
from tests.engine.llama_cpp.recurrent.tiny_hybrid import tiny_hybrid
from tests.swarm_client import swarm_client
from tests.tiers import NOT_APPLICABLE
from tests.virtual_gpu import Planned, span_on

PROMPT = range(1000, 1300)


@pytest.mark.parametrize("name", ["Qwen3-30B-A3B", "Llama-3.3-70B", "gpt-oss-120B", "MiniMax-M2", "Qwen3.5-27B"])
def test_a_card_counts_the_weights_rows_and_memory_of_a_span(rig, name):
    machine, model = rig.machine(pc(24)), rig.model(name, layers=4)
    card = machine.card
    with span_on(machine, model, range(4)) as span:
        weights = card.counts().up.weights.nbytes
        assert 0.7 * model.stat().st_size < weights < card.total_bytes - card.free_bytes
        card.reset_counts()
        logits = prefill(span, PROMPT)
        counts = card.counts()
    assert counts.rows == len(PROMPT)
    assert counts.up.weights.nbytes == 0
    assert counts.down.activations.nbytes >= logits.nbytes
    assert card.free_bytes == card.total_bytes


def test_a_span_too_large_for_one_card_runs_on_both(rig):
    machine = rig.machine(pc(4, 4))
    with span_on(machine, rig.model("Llama-3.3-70B", layers=6), range(6), context=1024) as span:
        for card in machine.cards:
            card.reset_counts()
        prefill(span, PROMPT)
    assert [card.counts().rows for card in machine.cards] == [len(PROMPT)] * 2


@pytest.mark.parametrize("spec", [mac(16), strix_halo(32, dedicated_gib=0)], ids=["mac", "strix-halo"])
def test_unified_memory_is_taken_from_the_host(rig, spec):
    machine = rig.machine(spec)
    with span_on(machine, rig.model("Qwen3-8B", layers=2), range(2)):
        assert host_memory.total_bytes() - host_memory.available_bytes() > machine.card.counts().up.weights.nbytes > 500 * MIB


def test_a_computing_card_gives_the_logits_of_the_cpu(rig, tmp_path):
    machine = rig.machine(MachineSpec((CardSpec(4, computes=True),)))
    with (
        tiny_hybrid("qwen35", tmp_path) as model,
        span_on(machine, tmp_path / "qwen35.gguf", model.layers, context=256) as span,
    ):
        machine.card.reset_counts()
        np.testing.assert_allclose(prefill(span, range(40)), prefill(model.whole, range(40)), atol=0.02)
    assert machine.card.counts().rows == 40


@pytest.mark.parametrize(("name", "role"), [("Qwen3-8B", Role.DRAFTER), ("Qwen3.5-27B-MTP", Role.HEAD)])
async def test_hollow_drafts_are_accepted(rig, new_swarm, name, role):
    machine, model = rig.machine(pc(24)), Planned(rig.model(name, layers=4))
    drafter = rig.model("Qwen3-0.6B", layers=2) if role is Role.DRAFTER else None
    with machine.entered():
        await new_swarm.start(model, range(4))
        async with swarm_client(new_swarm.addresses, str(model), drafter) as client:
            machine.card.reset_counts()
            await client.generate(list(PROMPT), max_new_tokens=64, speculation="blocking", lookahead=3)
    counts = machine.card.counts()
    assert len(counts.passes) < 40 < len(counts.passes_of(role))


@pytest.mark.parametrize("layers", [range(4), range(4, 8), range(8, 12)], ids=["first", "middle", "last"])
def test_a_hybrid_passes_the_self_test_of_rollback(rig, layers):
    with span_on(rig.machine(pc(24)), rig.model("Qwen3.5-27B-MTP", layers=12), layers) as span:
        if not span.context.worker.quirks.rolls_back_states:
            pytest.skip(NOT_APPLICABLE + "this release of llama.cpp has no snapshots")
        assert span.replayer.rollback_rows == MAX_SNAPSHOTS
