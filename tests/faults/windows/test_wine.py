"""DSD's Windows build under Wine. The tests share one Wine installation, so they stay in one file, on one worker."""

import sys

import pytest

from dsd_engine.weights import toy_model
from testbed.emulation.wine import running_node
from tests.faults.windows.suite import ISOLATED, SMOKE, run_suite
from tests.swarm_client import swarm_client

MODEL = "dsd-embedded:F32"
PROMPT = "Question: Mia has 3 shells and finds 4 more. How many shells does she have?\nAnswer:"


@pytest.mark.parametrize("file", sorted(path.name for path in SMOKE.glob("test_*.py") if path.name != "test_up.py"))
def test_the_smoke_suite_passes_under_wine(wine, file):
    skipped = run_suite(wine.python, wine.environment, file)
    assert skipped <= {"Wine has no PowerShell"}


def test_the_dsd_up_smoke_test_passes_under_wine(wine):
    wine.stop()  # Wine's server opens all sockets, so it has to start in the namespace.
    try:
        assert not run_suite([*ISOLATED, *wine.python], wine.environment, "test_up.py")
    finally:
        wine.stop()


@pytest.mark.rotating
@pytest.mark.parametrize("last", ["windows", "linux"])
async def test_a_pipeline_of_a_linux_and_a_windows_node_gives_the_output_of_linux(wine, last):
    wine.start()
    on_linux, on_windows = ([sys.executable], None), (wine.python, wine.environment)
    first_system, last_system = (on_linux, on_windows) if last == "windows" else (on_windows, on_linux)
    async with (
        running_node(*on_linux, MODEL) as whole,
        running_node(*first_system, MODEL, "--layers", "0:4") as first,
        running_node(*last_system, MODEL, "--layers", "4:8", "--join", first, "--draft-head", toy_model.HEAD_NAME) as second,
        swarm_client([whole], MODEL, "none") as reference,
        swarm_client([first, second], MODEL, "none") as mixed,
    ):
        expected = await reference.generate(PROMPT, max_new_tokens=32, speculation="off")
        result = await mixed.generate(PROMPT, max_new_tokens=32, speculation="blocking", lookahead=3, head_drafts="only")
    assert result.token_ids == expected.token_ids
    assert result.stats.accepted > 0
