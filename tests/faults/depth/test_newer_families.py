"""The architectures of Inkling 2 Mini and LFM3 take the memory that was planned on each virtual card. The sizes are made up."""

from contextlib import closing

import numpy as np
import pytest

from dsd_core.planning.memory.packing import MemoryDemand, Packer
from dsd_engine.llama_cpp.kv_cache.occupancy import CacheSize
from dsd_engine.model.interface import compute_alone
from dsd_engine.weights.gguf.recurrent import STATES_PER_SESSION
from testbed.emulation.virtual_gpu.card import MIB, CardSpec
from testbed.emulation.virtual_gpu.machine import pc
from tests.engine.llama_cpp.heads.tiny_heads import chain_rows
from tests.engine.llama_cpp.recurrent.random_trees import prefill
from tests.engine.llama_cpp.recurrent.tiny_hybrid import tiny_hybrid
from tests.engine.weights.gguf.tiny_models import write
from tests.faults.depth.test_graphs import COMPUTING, beside_cpu_layers
from tests.tiers import NOT_APPLICABLE
from tests.virtual_gpu import Planned, span_on

CONTEXT = 16_384
CASES = {
    "loop": ("inkling2_loop", range(8), [8], False),
    "loop on two cards": ("inkling2_loop", range(8), [2.9, 2.9], False),
    "loop with experts in RAM": ("inkling2_loop", range(8), [2.2], True),
    "lfm3": ("lfm3", range(10), [8], False),
    "first span of lfm3": ("lfm3", range(3), [8], False),
    "last span of lfm3": ("lfm3", range(3, 10), [8], False),
}
"""The family, its span, the GiB of each card, and whether it spills."""
NO_FLASH_ATTENTION = "Flash Attention not supported"


@pytest.fixture(autouse=True)
def _on_1_0(default_library):
    if default_library is None:
        pytest.skip(NOT_APPLICABLE + "the wheel lacks these architectures")


@pytest.mark.parametrize("case", CASES)
def test_each_card_holds_what_was_planned(rig, tmp_path, caplog, case):
    family, layers, gibs, spills = CASES[case]
    machine, model = rig.machine(pc(*gibs)), write(f"{family}-large", tmp_path / "model.gguf", chat=True, hollow=True)
    for card in machine.cards:
        card.set_time_scale(0)
    with span_on(machine, model, layers, CONTEXT) as span:
        layout, parts = span.layout, Planned(model).runtime().parts()
        span.resizer.rebuild(CacheSize(layout.tokens, STATES_PER_SESSION))  # By itself, the cache would grow into spare memory.
        with closing(span.reserve(CONTEXT)) as kv_cache:
            if span.starts:
                compute_alone(span, chain_rows(kv_cache, [7] * 128, None))
            used = [card.total_bytes - card.free_bytes - CardSpec(1).driver_bytes for card in machine.cards]
    planned = [share.nbytes for share in layout.gpus]
    print(f"{case}: {[each // MIB for each in used]} MiB allocated, {[each // MIB for each in planned]} planned")
    assert not any(card.counts().failed_allocations for card in machine.cards)
    assert NO_FLASH_ATTENTION not in caplog.text
    assert layout.spills == spills
    assert all(np.less_equal(used, 1.04 * np.array(planned)))

    # The plan gives each card the largest compute buffer. One with only sliding layers needs no mask for global ones.
    buffers = [card.counts().allocations[-1].nbytes for card in machine.cards]
    largest = Packer(parts).mask_bytes(MemoryDemand(layout.tokens, 1, layout.pass_rows)) + layout.pass_rows * parts.row_bytes
    assert largest < 1.6 * min(buffers)
    assert np.subtract(used, buffers) == pytest.approx(np.subtract(planned, largest), rel=0.04)


def test_a_loop_stays_on_the_gpu_beside_layers_on_the_cpu(rig, tmp_path, caplog):
    machine = rig.machine(COMPUTING)
    with tiny_hybrid("inkling2_loop", tmp_path) as model:
        with machine.entered(), closing(beside_cpu_layers(model.source, model.layers, 2)) as span:
            logits = prefill(span, range(40), 40)
        assert np.median(abs(logits - prefill(model.whole, range(40), 40)).max(axis=1)) < 0.02
        on_gpu = sum(span.context.file.layer_weight_bytes)
    assert machine.card.counts().up.weights.nbytes == pytest.approx(on_gpu, rel=0.02)
    assert NO_FLASH_ATTENTION not in caplog.text
