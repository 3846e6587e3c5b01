"""The virtual GPU counts memory and replayed graphs as CUDA's own host code does, for layers of true size."""

from contextlib import ExitStack, closing
from dataclasses import replace

import numpy as np
import pytest

from dsd_engine.model.interface import TreeRows, compute_alone
from testbed.emulation.cuda.cards import Cards
from testbed.emulation.virtual_gpu.card import MIB, CardSpec
from testbed.emulation.virtual_gpu.machine import Machine, MachineSpec, pc
from testbed.emulation.virtual_gpu.rig import open_rig
from tests.faults.gguf.source_build import compiled_library
from tests.virtual_gpu import span_on

CARD_GIB, LAYERS, CONTEXT = 12, 8, 8192
SCRATCH_BYTES = 24 * MIB
"""The memory that the virtual GPU lacks: CUDA's pool of scratch memory, and the rounding of each allocation to 2 MiB."""
FRAMES = (
    [(0, 512)] * 4 + [(1, 230)]  # two prompts
    + [(0, 4)] * 5 + [(0, 1)] * 4  # steady rounds
    + [(0, rows) for rows in (2, 3, 4)] * 4  # changing sizes
    + [(0, 4), (1, 4)] * 8  # sessions in turn, of which the second passes a multiple of 256 cells
)  # fmt: skip
"""The session and the rows of each frame."""


@pytest.fixture(scope="module")
def rig(backend):
    with open_rig(compiled_library()) as opened:
        yield opened


def replays_of(machine, model, take_is_replayed):
    """Return for each of FRAMES whether its passes were replayed."""
    replays, lengths = [], [0, 0]
    with span_on(machine, model, range(LAYERS), CONTEXT, sessions=2) as span, ExitStack() as stack:
        span.preallocate(1 << 30)
        kv_caches = [stack.enter_context(closing(span.reserve(CONTEXT // 2))) for _ in lengths]
        take_is_replayed()
        for session, rows in FRAMES:
            places = lengths[session] + np.arange(rows)
            lengths[session] += rows
            asked = range(rows) if rows <= 4 else [rows - 1]
            frame = TreeRows(kv_caches[session], places + 1, places, places, (), places % 90, None, asked)
            compute_alone(span, replace(frame, keep=lengths[session]))
            replays.append(take_is_replayed())
    return replays


@pytest.mark.parametrize("name", ["Qwen3.5-27B-MTP", "Qwen3.6-35B-A3B", "Qwen3-8B"])
def test_both_cards_replay_the_same_passes_and_hold_the_same_memory(name, rig, backend, tmp_path):
    model, virtual = rig.model(name, LAYERS), rig.machine(pc(CARD_GIB))
    emulated = Machine(tmp_path / "pc", MachineSpec(()), backend)
    available = virtual.card.total_bytes - CardSpec(CARD_GIB).driver_bytes
    card = Cards(tmp_path / "card", backend, mib=available // MIB, is_dry=True)
    emulated.environment |= card.environment
    virtual.card.set_time_scale(0)
    virtual_peaks, peaks = [], []

    def on_virtual_card():
        counts = virtual.card.counts()
        virtual.card.reset_counts()
        virtual_peaks.append(available - counts.min_free_bytes)
        return all(each.is_replayed for each in counts.all_passes)

    def on_emulated_card():
        counts = card.take_counts()
        peaks.extend(counts.peak_bytes.values())
        return counts.is_replayed

    expected, found = replays_of(emulated, model, on_emulated_card), replays_of(virtual, model, on_virtual_card)
    print(f"{sum(expected)} of {len(FRAMES)} replayed; {max(peaks) // MIB} MiB, of which it counts {max(virtual_peaks) // MIB}")
    assert 0 < sum(expected) < len(FRAMES)
    assert found == expected
    assert 0 <= max(peaks) - max(virtual_peaks) < SCRATCH_BYTES
