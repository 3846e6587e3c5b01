"""The estimate of tokens per second, against the figures of BENCHMARKS.md. `tests/node/forecast` begins with a header."""

import re
from pathlib import Path

import pytest

from dsd_core.planning.token_rate import HOST_TIMES, HostTimes, StagePass, tokens_per_second
from testbed.emulation.gpu_profiles import LINKS, PROFILES

BENCHMARKS = (Path(__file__).parents[3] / "BENCHMARKS.md").read_text("utf-8")


def documented_seconds(line, column):
    """Return DSD's milliseconds, as seconds, from the table row that begins with `line`. They follow RPC's in `column`."""
    for table in re.findall(r"(?m)(?:^\|.*\n)+", BENCHMARKS):
        heading, *rows = ([cell.strip() for cell in row.split("|")[1:]] for row in table.splitlines())
        if column in heading and (found := [row for row in rows if row[0] == line]):
            return float(found[0][heading.index(column) + 1]) / 1000
    pytest.fail(f"BENCHMARKS.md has no row {line!r} with the column {column!r}")


def documented_hosts():
    column = "host per round, ms: RPC"
    return HostTimes(documented_seconds("the same, DSD without drafts", column), documented_seconds("`dense-12gb`", column))


@pytest.mark.parametrize(
    ("line", "profile", "machines", "link"),
    [
        ("Qwen3.8 27B, two 12 GB cards", "dense-12gb", 2, "lan"),
        ("Llama 70B, two 24 GB cards", "dense", 2, "lan"),
        ("Qwen3.8 27B, two homes", "dense-12gb", 2, "home"),
        ("Llama 70B, three homes", "dense", 3, "home"),
    ],
)
def test_the_estimate_is_within_a_quarter_of_the_emulated_benchmarks(line, profile, machines, link):
    times, network_seconds = PROFILES[profile], machines * LINKS[link].delay_ms / 1000
    stages = [StagePass(times.target[1] / 1000 / machines)] * machines
    rate = tokens_per_second(stages, network_seconds, times.head_step_ms / 1000, documented_hosts())
    assert 1 / rate == pytest.approx(documented_seconds(line, "TPOT, ms: RPC"), rel=0.25)


def test_a_plain_round_of_two_stages_takes_the_measured_host_time():
    half = StagePass(0.004)
    assert 1 / tokens_per_second([half, half], 0.0, None) == pytest.approx(0.008 + HOST_TIMES.plain_round)


def test_drafts_gain_less_on_a_cpu_and_a_slow_drafter_is_not_used():
    def gain(stage, step_seconds):
        return tokens_per_second([stage], 0.0, step_seconds) / tokens_per_second([stage], 0.0, None)

    on_gpu, on_cpu, experts_on_cpu = StagePass(0.05), StagePass(0.0, 0.05), StagePass(0.0, 0.05, routed_layers=1)
    assert gain(on_gpu, 0.003) > gain(on_cpu, 0.003) > gain(experts_on_cpu, 0.003) > gain(on_gpu, 1.0) == 1


def test_a_quantised_kv_cache_is_converted_in_every_pass():
    plain, quantised = StagePass(0.05), StagePass(0.05, conversion_seconds=0.01)
    assert [quantised.seconds(rows) - plain.seconds(rows) for rows in (1, 2, 3, 7)] == pytest.approx([0.01] * 4)
