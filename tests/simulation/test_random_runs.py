"""Random runs break no invariant, and a seed replays exactly. That needs a process with a fixed hash seed."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.scale import count
from tests.simulation.random_run import MIXES, QUICK_SEEDS, QUICK_STEPS

SEEDS_PER_TEST, STEPS = count(2, 1), count(30, 250, 1000)


def run(*arguments, program=("-m", "tests.simulation")):
    command, variables = [sys.executable, *program, *map(str, arguments)], os.environ | {"PYTHONHASHSEED": "0"}
    done = subprocess.run(command, cwd=Path(__file__).parents[2], env=variables, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.splitlines()


@pytest.mark.scaled("simulation")
@pytest.mark.rotating
@pytest.mark.parametrize("first", range(8, 8 + count(2, 8, 40), SEEDS_PER_TEST))
def test_random_steps_break_no_invariant(first):
    lines = run("--seed", first, "--seeds", SEEDS_PER_TEST, "--steps", STEPS)
    assert lines[-1].startswith(f"0 violations in {SEEDS_PER_TEST * STEPS} steps")


@pytest.mark.faults("simulation")
@pytest.mark.parametrize("mix", MIXES)
def test_a_focused_mix_breaks_no_invariant(mix):
    lines = run("--mix", mix, "--seed", QUICK_SEEDS.start, "--seeds", len(QUICK_SEEDS), "--steps", QUICK_STEPS)
    assert lines[-1].startswith(f"0 violations in {len(QUICK_SEEDS) * QUICK_STEPS} steps")


@pytest.mark.faults("simulation")
def test_a_seed_replays_every_message_in_another_process_and_with_logs():
    steps = count(15, 300)
    first, second, *_ = run("--seed", 2, "--seeds", 2, "--steps", steps)
    assert second in run("--seed", 3, "--steps", steps, "--log", "info")
    assert first.split("trace ")[1] != second.split("trace ")[1]


@pytest.mark.faults("simulation")
def test_the_memos_change_no_message():
    program = "from testbed.simulation import patches; patches.memoise = id; from tests.simulation.__main__ import main; main()"
    arguments = "--seed", 3, "--steps", 15
    assert run(*arguments, program=("-c", program))[0] == run(*arguments)[0]
