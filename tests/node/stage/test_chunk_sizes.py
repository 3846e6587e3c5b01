"""The size of prefill passes, on simulated devices whose costs the stage has to learn."""

import random
from dataclasses import replace

import numpy as np
import pytest

from dsd_node.stage.calibration import PREFILL_PROBES
from dsd_node.stage.chunk_sizes import MAX_CHUNK_SECONDS, PassDemands, Route, in_whole_kernels, prefill_budget, turn_rows
from dsd_node.stage.prefill_costs import MIN_UPLOAD_ROWS, PrefillCosts
from testbed.emulation.gpu_profiles import PROFILES

pytestmark = pytest.mark.quick

PROMPT = 4000
ALONE = PassDemands(4096, prompt_rows=PROMPT)


def dense(rows):
    return 0.052 + 0.0024 * rows


def host_experts(rows):
    return 1.03 + 0.00035 * rows if rows >= MIN_UPLOAD_ROWS else 0.02 + 0.011 * rows


def gpu_experts(rows):
    """A row reads one expert in 16, so a few rows read most of them."""
    return 0.002 + 0.025 * (1 - (15 / 16) ** rows) + 0.00015 * rows


def at_depth(device, depth):
    """Add the attention of Qwen3-30B-A3B at 60 TFLOPS."""
    return lambda rows: device(rows) + 1.3e-8 * depth * rows


def cpu(rows):
    return 0.004 * rows


def cpu_experts(rows):
    return 0.057 * rows + min(0.8, 0.02 * rows)


def calibrated(device, probes=PREFILL_PROBES):
    costs = PrefillCosts()
    for rows in (1, 2, 4, 8):
        costs.add(rows, device(rows), has_logits=True)
    for rows in probes:
        costs.add(rows, device(rows))
    return costs


def prefill(costs, device, load=ALONE):
    """Return the sizes of the passes of one prompt."""
    sizes = []
    while left := load.prompt_rows - sum(sizes):
        sizes.append(min(left, prefill_budget(costs, load)))
        costs.add(sizes[-1], device(sizes[-1]), depth=load.depth)
    return sizes


def ttft(sizes, *row_stages):
    """Return when the last pass leaves a pipeline whose stages and links take these times for a pass."""
    free_at = [0.0] * len(row_stages)
    for rows in sizes:
        arrival = 0.0
        for index, seconds in enumerate(row_stages):
            arrival = free_at[index] = max(arrival, free_at[index]) + seconds(rows)
    return free_at[-1]


@pytest.mark.parametrize("device", [dense, host_experts, cpu])
@pytest.mark.parametrize(("stages", "link_row_seconds"), [(1, 0.0), (2, 0.0), (4, 0.0), (2, 0.0002), (2, 0.01)])
def test_the_first_prompt_is_within_a_few_percent_of_the_best_size(device, stages, link_row_seconds):
    def stage(rows):
        return device(rows) / stages

    pipeline = [stage, lambda rows: rows * link_row_seconds, *[stage] * (stages - 1)]
    best = min(ttft([min(rows, PROMPT - at) for at in range(0, PROMPT, rows)], *pipeline) for rows in range(64, 4097, 64))
    sizes = prefill(calibrated(stage), stage, replace(ALONE, route=Route(stages - 1, stages, link_row_seconds)))
    assert ttft(sizes, *pipeline) < 1.04 * best


def test_both_costs_are_learnt_from_noisy_passes():
    costs, noise = PrefillCosts(), random.Random(0)
    for rows in [64, 256, 2048] * 4:
        costs.add(rows, host_experts(rows) * noise.uniform(1, 1.2))
    assert (costs.fixed_seconds, costs.seconds(2048)) == pytest.approx((1.03, host_experts(2048)), rel=0.2)


def test_passes_grow_without_probes_but_stay_within_the_time_limit():
    costs = calibrated(cpu_experts, probes=())
    sizes = prefill(costs, cpu_experts)
    assert sum(map(cpu_experts, sizes)) < 1.06 * cpu_experts(PROMPT)
    assert max(map(cpu_experts, sizes)) <= MAX_CHUNK_SECONDS


def test_a_stage_without_a_fixed_cost_returns_to_small_passes_after_one_disturbed_pass():
    costs = calibrated(cpu, probes=())
    costs.add(64, 3 * cpu(64))
    assert set(prefill(costs, cpu)[4:-1]) == {64}


def test_no_pass_exceeds_the_largest_of_the_span():
    assert set(prefill(calibrated(host_experts), host_experts, replace(ALONE, max_rows=1000))) == {1000}


@pytest.mark.parametrize(
    ("row_seconds", "decode_seconds", "beside_prompts", "beside_decoding"),
    [(0.00025, 0.01005, 384, 100), (0.004, 0.011, 64, 6), (0.02, 0.02, 64, 4), (1.1, 2.0, 4, 4)],
    ids=["gpu", "small model", "cpu", "slow"],
)
def test_a_prefill_pass_is_short_beside_other_sessions(row_seconds, decode_seconds, beside_prompts, beside_decoding):
    costs = calibrated(lambda rows: rows * row_seconds)
    assert prefill_budget(costs, replace(ALONE, is_shared=True)) == beside_prompts
    assert prefill_budget(costs, replace(ALONE, decode_seconds=decode_seconds)) == beside_decoding


@pytest.mark.parametrize(("device", "takes_turns"), [(host_experts, True), (dense, False), (cpu_experts, False)])
def test_large_passes_take_turns_with_decoding_only_where_small_ones_would_starve_the_prompt(device, takes_turns):
    costs, load = calibrated(device), replace(ALONE, decode_seconds=device(1))
    assert bool(turn_rows(costs, load)) == takes_turns
    rows = prefill_budget(costs, load)
    assert rows == 4096 if takes_turns else device(rows) < 4.5 * device(1)


@pytest.mark.parametrize("depth", [0, 32_000, 100_000])
@pytest.mark.parametrize("stages", [1, 3])
@pytest.mark.parametrize(("device", "max_rows"), [(gpu_experts, 512), (dense, 512), (host_experts, 4096)])
def test_a_prompt_beside_decoding_costs_a_gpu_little_more_than_alone(device, max_rows, stages, depth):
    alone, deep = PassDemands(max_rows, prompt_rows=17_000, route=Route(0, stages), depth=depth), at_depth(device, depth)
    beside = replace(alone, decode_seconds=device(1))
    lone, shared = (sum(map(deep, prefill(calibrated(device), deep, load))) for load in (alone, beside))
    assert shared < 1.35 * lone


@pytest.mark.parametrize("depth", [32_000, 100_000])
@pytest.mark.parametrize("device", [gpu_experts, dense])
def test_a_deep_prompt_stalls_decoding_no_longer_than_a_shallow_one_before_it(device, depth):
    costs, stalls = calibrated(device), {}
    for cached in (depth, 1300, depth):
        load, timed = replace(ALONE, decode_seconds=device(1), depth=cached), at_depth(device, cached)
        stalls[cached] = max(map(timed, prefill(costs, timed, load)))
    assert stalls[depth] < 1.3 * stalls[1300]


def test_a_pass_that_uploads_experts_stalls_decoding_for_three_uploads_at_any_depth():
    deep, load = at_depth(host_experts, 100_000), PassDemands(4096, host_experts(1), prompt_rows=17_000, depth=100_000)
    _, *sizes = prefill(calibrated(host_experts), deep, load)  # The first pass shows what attention costs.
    assert max(map(deep, sizes)) < 3 * host_experts(MIN_UPLOAD_ROWS)


def test_passes_beside_decoding_recover_from_a_disturbance():
    costs, load = calibrated(gpu_experts), replace(ALONE, decode_seconds=gpu_experts(1), depth=8000)
    usual = prefill_budget(costs, load)
    costs.add(usual, 50 * gpu_experts(usual), depth=load.depth)
    assert prefill(costs, gpu_experts, load)[1] == pytest.approx(usual, rel=0.1)


def test_a_replay_beside_decoding_has_large_passes_unless_they_need_turns():
    assert prefill_budget(calibrated(gpu_experts), PassDemands(4096, gpu_experts(1))) > 256
    assert prefill_budget(calibrated(host_experts), PassDemands(4096, host_experts(1))) < MIN_UPLOAD_ROWS


@pytest.mark.parametrize("stages", [2, 3])
def test_a_first_stage_that_was_never_probed_learns_of_its_upload_from_one_prompt(stages):
    def stage(rows):
        return host_experts(rows) / stages

    costs, load = calibrated(stage, probes=()), PassDemands(4096, prompt_rows=2000, route=Route(stages - 1, stages))
    prefill(costs, stage, load)
    assert len(prefill(costs, stage, load)) <= 2


def slow_cpu(rows):
    """Half of SmolLM2-1.7B on one core."""
    return 0.06 + 0.012 * rows


@pytest.mark.parametrize(("prompt", "depth", "rows"), [(40, 0, 16), (100, 0, 16), (250, 0, 32), (1000, 0, 64), (100, 2000, 64)])
def test_a_slow_first_stage_pipelines_even_a_short_prompt(prompt, depth, rows):
    load = PassDemands(512, prompt_rows=prompt, route=Route(1, 2), depth=depth, one_row_seconds=slow_cpu(1), uses_cpu=True)
    costs = PrefillCosts()
    costs.add(16, slow_cpu(16))
    assert prefill_budget(costs, load) == rows
    assert prefill_budget(costs, replace(load, route=Route(0, 2))) == 64, "no later stage waits for the last one"


def test_a_cpus_pass_beside_decoding_fills_a_kernel_unless_that_stalls_a_reader():
    quick, slow = PrefillCosts(), PrefillCosts()
    quick.add(5, 0.17)
    slow.add(5, 5.0)
    assert [in_whole_kernels(quick, rows) for rows in (5, 16, 41)] == [16, 16, 32]
    assert in_whole_kernels(slow, 5) == 5


@pytest.mark.parametrize("prompt_rows", [50, 100, 141, 165, 250])
def test_two_cpus_prefill_a_short_prompt_in_the_best_size(prompt_rows):
    def stage(rows):
        """Eleven layers of SmolLM2-1.7B on one core."""
        return 0.02 + 0.017 * rows

    load = PassDemands(512, prompt_rows=prompt_rows, route=Route(13 / 11, 24 / 11), one_row_seconds=stage(1), uses_cpu=True)
    sizes = [[min(rows, prompt_rows - at) for at in range(0, prompt_rows, rows)] for rows in (16, 32, 48, 64)]
    best = min(ttft(each, stage, stage) for each in sizes)
    assert ttft(prefill(calibrated(stage, probes=()), stage, load), stage, stage) < 1.01 * best


def test_a_slow_gpu_gets_no_further_pass_for_the_rest_of_a_short_prompt():
    sizes, milliseconds = zip(*PROFILES["dense-metal"].target.items(), strict=True)

    def stage(rows):
        return float(np.interp(rows, sizes, milliseconds)) / 2000

    load = PassDemands(512, prompt_rows=38, route=Route(1, 2), one_row_seconds=stage(1))
    assert prefill(calibrated(stage), stage, load) == [38]
