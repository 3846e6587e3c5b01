"""The estimate of tokens per second, given the times of the emulated GPUs. `tests/node/forecast` begins with a header."""

import pytest

from dsd_core.pipelines.token_rate import ROUTING_SECONDS, StagePass, tokens_per_second
from testbed.emulation.gpu_profiles import PROFILES

ROUTED_LAYERS = {"fast-moe": 40, "fast-moe-x3": 40}
LAN, HOMES = 0.0002, 0.075
"""A round's delay on two machines of a LAN, and between three homes."""


@pytest.mark.parametrize(
    ("profile", "machines", "network_seconds", "drafts", "measured_ms"),
    [
        ("fast-moe", 2, LAN, None, 21.3),
        ("fast-moe", 2, LAN, "head", 17.1),
        ("fast-moe-x3", 2, LAN, "head", 29.5),
        ("fast-dense", 2, LAN, "head", 20.4),
        ("dense", 2, LAN, "head", 34.7),
        ("dense", 2, LAN, "drafter", 36.0),
        ("dense", 3, HOMES, "head", 61.7),
        ("fast-moe", 3, HOMES, "head", 45.0),
    ],
)
def test_the_estimate_is_within_a_quarter_of_the_emulated_benchmarks(profile, machines, network_seconds, drafts, measured_ms):
    times, routed = PROFILES[profile], ROUTED_LAYERS.get(profile, 0) // machines
    stage = StagePass(times.target[1] / 1000 / machines - routed * ROUTING_SECONDS, routed_layers=routed)
    step_seconds = {None: None, "head": times.head_step_ms / 1000, "drafter": times.drafter[1] / 1000}[drafts]
    assert tokens_per_second([stage] * machines, network_seconds, step_seconds) == pytest.approx(1000 / measured_ms, rel=0.25)


def test_each_further_stage_costs_host_time():
    whole, half = StagePass(0.008), StagePass(0.004)
    assert tokens_per_second([half, half], 0.0, None) < 0.85 * tokens_per_second([whole], 0.0, None)


def test_drafts_gain_less_on_a_cpu_and_a_slow_drafter_is_not_used():
    def gain(stage, step_seconds):
        return tokens_per_second([stage], 0.0, step_seconds) / tokens_per_second([stage], 0.0, None)

    on_gpu, on_cpu = StagePass(0.05), StagePass(0.0, cpu_seconds=0.05)
    assert gain(on_gpu, 0.003) > 1.5 > gain(on_cpu, 0.003) > gain(on_gpu, 1.0) == 1
