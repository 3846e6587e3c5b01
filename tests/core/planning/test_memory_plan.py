"""Properties of the memory planner on random models and machines."""

import random
from dataclasses import replace

import pytest

from dsd_core.planning.memory.hardware import Gpu, Hardware
from dsd_core.planning.memory.memory_plan import MemoryPlanner, first_true
from dsd_core.planning.memory.model_parts import Ends, LayerParts, ModelParts
from dsd_core.planning.memory.packing import MAX_PREALLOCATED_CELLS, MemoryDemand, Packer
from dsd_core.planning.memory.workload import Workload

MB = 1 << 20


def random_case(seed):
    draw = random.Random(seed)
    experts = draw.choice([0, 400 * MB])
    layers = tuple(
        LayerParts(draw.randint(20, 200) * MB, experts * (draw.random() < 0.9), *draw.choice([(4096, 0), (0, 2048)]))
        for _ in range(draw.randint(1, 24))
    )
    ends = Ends(300 * MB, 300 * MB), Ends(300 * MB)
    parts = ModelParts(layers, *ends, 350 * MB, 300 * MB, 1 / 16, 5000, MB, 200_000, 300 * MB, 16_384, 1024)
    speeds = sorted((draw.choice([1e11, 3e11]) for _ in range(draw.randint(0, 3))), reverse=True)
    gpus = tuple(Gpu(f"gpu{n}", draw.randint(0, 5000) * MB, speed) for n, speed in enumerate(speeds))
    hardware = Hardware(draw.randint(500, 12_000) * MB, gpus, spill_budget=draw.choice([None, None, 0, 1000 * MB]))
    start = draw.randrange(len(layers))
    span = draw.choice([range(len(layers)), range(start, draw.randint(start + 1, len(layers)))])
    return parts, hardware, Workload(4096, 4, draw.choice([1, 4]), 131_072, draw.choice([0, 500 * MB])), span


@pytest.mark.faults("core")
def test_every_layout_has_each_layer_once_and_keeps_within_every_budget():
    spilled = 0
    for seed in range(100):
        parts, hardware, workload, span = random_case(seed)
        planner = MemoryPlanner(parts, hardware, workload)
        attempts = list(planner.attempts(span))
        assert bool(attempts) == planner.fits(span), seed
        for layout in attempts:
            budgets = {gpu.name: gpu.budget for gpu in hardware.without(layout.reserved_bytes).gpus}
            assert layout.cpu_layers + sum(gpu.layers for gpu in layout.gpus) == len(span), seed
            assert all(gpu.nbytes <= budgets[gpu.name] for gpu in layout.gpus), seed
            assert layout.host_bytes <= hardware.host_budget, seed
            assert layout.tokens >= 4096 * workload.min_sessions, seed
            assert not (layout.spills and hardware.spill_budget == 0), seed
            spilled += layout.spills
    assert spilled > 20


def test_a_looped_layer_costs_time_for_each_run():
    once = ModelParts((LayerParts(10 * MB, 160 * MB),) * 4, Ends(), active_share=1 / 16)
    looped = replace(once, repeated=(2, 2, 2, 2))
    assert (once.read_bytes, looped.read_bytes) == (20 * MB, 40 * MB)

    hardware = Hardware(4000 * MB, (Gpu("gpu", 250 * MB, 1e12),), host_bytes_per_second=1e11)
    layouts = [Packer(parts).fastest(range(4), hardware, MemoryDemand(0, 1, 1)) for parts in (once, looped)]
    assert [layout.host_experts for layout in layouts] == [3, 3]
    # Of 8 and 16 equal reads, 3 and 7 take ten times as long.
    assert [layout.relative_time for layout in layouts] == [4 * (5 + 30) / 8, 4 * (9 + 70) / 16]


def test_a_gpu_never_shrinks_what_a_machine_can_serve():
    for seed in range(200):
        parts, hardware, workload, span = random_case(seed)
        with_gpus = replace(hardware, spill_budget=None)
        if MemoryPlanner(parts, replace(hardware, gpus=()), workload).fits(span):
            assert MemoryPlanner(parts, with_gpus, workload).fits(span), seed


def test_a_span_that_fits_the_gpus_never_spills_for_a_longer_context_or_larger_passes():
    for seed in range(60):
        parts, hardware, workload, span = random_case(seed)
        workload = replace(workload, drafter_bytes=0)
        alone = MemoryPlanner(parts, replace(hardware, spill_budget=0), workload).layout(span)
        if alone and alone.pass_rows >= 512:
            assert not MemoryPlanner(parts, hardware, workload).layout(span).spills, seed


def test_a_drafter_that_gives_way_costs_a_single_gpu_no_context():
    lent = 0
    for seed in range(300):
        parts, hardware, workload, span = random_case(seed)
        hardware = replace(hardware, gpus=hardware.gpus[:1], spill_budget=0)
        workloads = (replace(workload, drafter_bytes=nbytes, drafter_gives_way=True) for nbytes in (0, 500 * MB))
        alone, shared = (MemoryPlanner(parts, hardware, each).layout(span) for each in workloads)
        if alone and alone.gpus:
            assert shared.tokens > alone.tokens - 256, seed
            lent += shared.cache_beside_drafter > 0
    assert lent > 5


def test_the_fewest_steps_of_spilling_are_those_that_trying_each_finds():
    spilled = 0
    for seed in range(300):
        parts, hardware, _, span = random_case(seed)
        packer, demand = Packer(parts), MemoryDemand(256 * (1 + seed), 1, 512)
        if hardware.gpus:
            fewest = next((step for step in range(2 * len(span)) if packer._pack(span, hardware, demand, step)), None)
            found = packer._least_spill(span, hardware, demand)
            assert (found and found[0]) == fewest, seed
            spilled += bool(fewest)
    assert spilled > 50


@pytest.mark.parametrize("guess", [-5, 0, 3, 4, 9, 10, 50])
def test_a_bisection_finds_the_same_index_from_any_guess(guess):
    found = [first_true(range(0, 100, 10), (10 * index).__le__, guess) for index in range(11)]
    assert found == list(range(11))


def test_a_given_context_is_reached_and_a_longer_one_costs_no_speed():
    lengthened = 0
    for seed in range(100):
        parts, hardware, workload, span = random_case(seed)
        given = replace(workload, context_length=8192, min_sessions=1, drafter_bytes=0, is_context_given=True)
        planner = MemoryPlanner(parts, hardware, given)
        if layout := planner.layout(span):
            exact = Packer(parts).fastest(span, hardware, MemoryDemand(given.least_cells, 1, layout.pass_rows))
            assert planner.context_tokens(layout) >= 8192, seed
            assert layout.relative_time <= exact.relative_time, seed
            lengthened += layout.tokens > given.least_cells
    assert lengthened > 20


def test_only_a_cache_that_grows_by_copying_is_limited_by_host_memory():
    parts = ModelParts((LayerParts(100 * MB, token_bytes=4096),) * 8, Ends())
    workload, whole = Workload(4096, 1, 1, 1 << 20, request_share=1.0), range(8)

    def tokens(host_mb, *gpu_mb):
        hardware = Hardware(host_mb * MB, tuple(Gpu("gpu", each * MB) for each in gpu_mb))
        return MemoryPlanner(parts, hardware, workload).layout(whole).tokens

    assert tokens(10, 4000) == tokens(50_000, 4000) > 65_536
    assert tokens(10, 20_000) == MAX_PREALLOCATED_CELLS < tokens(50_000, 20_000)
    assert tokens(4000) == 3200 * MB // (2 * 8 * 4096)
