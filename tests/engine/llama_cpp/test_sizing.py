"""The size of a KV cache as a function of its occupancy, its layout and the free memory. No worker runs."""

from dataclasses import dataclass, replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from dsd_engine.llama_cpp.kv_cache.occupancy import CELL_STEP, CacheSize, Occupancy
from dsd_engine.llama_cpp.native.devices import GPU, Device
from dsd_engine.llama_cpp.sizing.full_attention import INITIAL_CELLS, INITIAL_SEQUENCES, MAX_SEQUENCES, MIN_CELLS, Sizing
from dsd_engine.llama_cpp.sizing.recurrent import RecurrentSizing
from dsd_engine.llama_cpp.sizing.sliding_window import BRANCH_SEQUENCES, WindowSizing
from dsd_engine.model.memory_options import MemoryOptions
from dsd_engine.weights.gguf.recurrent import SEQUENCES_PER_SESSION
from dsd_engine.weights.gguf.span_file import SpanFile

TOKEN_BYTES, STATE_BYTES, WINDOW, CONTEXT = 1000, 1_000_000, 512, 32_768
FILE = SpanFile(Path("model.gguf"), range(8), 8, 64, 100, CONTEXT, TOKEN_BYTES, weight_bytes=0, entry="", exit="")
CARD = Device("cuda", "a card", GPU, 0, 1 << 33, 1 << 33)


@dataclass(frozen=True)
class Memory:
    cache_bytes: float = float("inf")
    undisplacing_bytes: float = float("inf")
    host_bytes: float = float("inf")

    def fits(self, nbytes, allocated, copied):
        return nbytes <= self.cache_bytes

    def displaces_programs(self, nbytes, allocated):
        return nbytes > self.undisplacing_bytes

    def can_copy(self, nbytes):
        return nbytes <= self.host_bytes


PLAIN = Sizing(
    file=FILE,
    options=MemoryOptions(),
    memory=Memory(),
    gpus=(),
    weight_bytes=0,
    size=CacheSize(INITIAL_CELLS, INITIAL_SEQUENCES),
    allocated_bytes=INITIAL_CELLS * TOKEN_BYTES,
    pass_rows=512,
    initial_cells=INITIAL_CELLS,
)
WINDOWED = WindowSizing(**vars(replace(PLAIN, file=replace(FILE, window=WINDOW, window_position_bytes=800))))
HYBRID = RecurrentSizing(
    **vars(replace(PLAIN, file=replace(FILE, state_bytes=STATE_BYTES), size=CacheSize(INITIAL_CELLS, SEQUENCES_PER_SESSION)))
)


def on_a_card(sizing, memory, snapshots=0):
    layout = SimpleNamespace(tokens=CONTEXT, sessions=2, sequences=3, snapshots=snapshots)
    return replace(sizing, options=MemoryOptions(layout=layout), memory=memory, gpus=[CARD], planned_cells=CONTEXT)


def allocated_for(sizing, *capacities):
    occupancy = Occupancy(capacities)
    return sizing.ample(sizing.needs_after_resize(occupancy), sizing.due(occupancy), copied_bytes=0)


def test_shared_cells_count_once_and_cells_come_in_steps():
    assert PLAIN.needs(Occupancy([3000, 3000], shared=2500)).cells == 14 * CELL_STEP
    assert PLAIN.holds(Occupancy([3000, 3000], shared=2500))
    assert not PLAIN.holds(Occupancy([3000, 3000]))


def test_a_burst_of_sessions_needs_all_sequences():
    assert [PLAIN.needs(Occupancy([1] * count)).sequences for count in (16, 17)] == [INITIAL_SEQUENCES, MAX_SEQUENCES]


@pytest.mark.parametrize(("tokens", "cells"), [(1e9, INITIAL_CELLS), (1500, 1024), (1, MIN_CELLS)])
def test_the_initial_cache_halves_until_it_fits(tokens, cells):
    assert replace(PLAIN, memory=Memory(tokens * TOKEN_BYTES)).affordable_initial_cells() == cells


@pytest.mark.parametrize(
    ("limit", "cells"),
    [
        ({}, 2 * INITIAL_CELLS),
        ({"memory": Memory(6200 * TOKEN_BYTES)}, 6144),
        ({"memory": Memory(undisplacing_bytes=0)}, 6400),
        ({"lent_from_bytes": 6000 * TOKEN_BYTES}, 5888),
        ({"options": MemoryOptions(budget=7000 * TOKEN_BYTES), "weight_bytes": 1000 * TOKEN_BYTES}, 5888),
    ],
    ids=["no limit", "free memory", "other programs", "the drafter's memory", "the budget"],
)
def test_a_cache_doubles_as_far_as_each_limit_allows(limit, cells):
    assert allocated_for(replace(PLAIN, **limit), 5000).cells == cells


def test_a_gpu_gets_its_planned_cells_at_the_first_request():
    assert allocated_for(on_a_card(PLAIN, Memory()), 100).cells == CONTEXT


def test_a_smaller_cache_fits_only_if_the_host_can_take_the_copy():
    short = replace(PLAIN, memory=Memory(host_bytes=10))
    assert [short.fits(CacheSize(MIN_CELLS, INITIAL_SEQUENCES), copied) for copied in (10, 11)] == [True, False]


def test_the_cell_lists_of_a_burst_count_during_the_burst_but_not_after_it():
    full_card = on_a_card(PLAIN, Memory(CONTEXT * TOKEN_BYTES))
    after_a_burst = replace(full_card, has_kv_rows=True, size=CacheSize(INITIAL_CELLS, MAX_SEQUENCES))
    assert after_a_burst.can_resize_for(Occupancy([CONTEXT]))
    assert not after_a_burst.can_resize_for(Occupancy([CONTEXT // 20] * 20))


def test_sliding_layers_take_only_their_windows_and_a_pass():
    size = WINDOWED.needs(Occupancy([CONTEXT]))
    assert size.window_cells == WINDOWED.max_tokens
    assert WINDOWED.cache_bytes(size) == CONTEXT * 200 + (WINDOWED.max_tokens + WINDOWED.pass_rows) * 800


def test_cached_prefixes_leave_a_session_windows_for_its_branches():
    assert WINDOWED.needs(Occupancy([10] * 3, prefixes=2)).window_cells == (3 + 1 + BRANCH_SEQUENCES) * WINDOW


def test_a_resize_of_sliding_layers_needs_cells_for_what_was_shared():
    occupancy = Occupancy([8192, 8192], shared=8192)
    assert [each.needs_after_resize(occupancy).cells for each in (PLAIN, WINDOWED)] == [8192, 16_384]


def test_a_hybrid_gets_its_planned_snapshots_only_as_a_stage_that_can_roll_back():
    stage = replace(on_a_card(HYBRID, Memory(), snapshots=4), is_serving=True)
    assert allocated_for(stage, 100) == CacheSize(CONTEXT, 3, snapshots=4)
    assert allocated_for(replace(stage, is_serving=False), 100).snapshots == 0
    assert allocated_for(replace(stage, can_roll_back=False), 100).snapshots == 0


def test_a_hybrid_does_not_grow_for_a_cached_prefix_at_the_cost_of_its_snapshots():
    stage = replace(on_a_card(HYBRID, Memory(), snapshots=4), is_serving=True)
    assert [stage.may_grow_for(Occupancy([100] * count)) for count in (2, 3)] == [True, False]


def test_an_empty_cache_has_a_whole_sessions_windows_unless_memory_is_short():
    windowed = replace(WINDOWED, size=CacheSize(0, 0), allocated_bytes=0)
    sizings = windowed, replace(windowed, memory=Memory(cache_bytes=0))
    assert [each.empty_size().window_cells for each in sizings] == [WINDOWED.max_tokens, WINDOW]
