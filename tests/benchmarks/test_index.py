"""Every benchmark backs a figure of BENCHMARKS.md, or is named there as a tool."""

import re
from importlib.util import find_spec

import pytest

from benchmarks import chart
from benchmarks.__main__ import MODULES
from benchmarks.devices.command import STEPS as DEVICE_STEPS
from benchmarks.real_models.command import STEPS as REAL_MODEL_STEPS

COMMANDS = [*MODULES, *(f"devices {step}" for step in DEVICE_STEPS), *(f"real_models {step}" for step in REAL_MODEL_STEPS)]


@pytest.mark.parametrize("command", COMMANDS)
def test_the_page_names_the_command(command):
    assert re.search(rf"(`|-m benchmarks ){command}[ `\n]", chart.PAGE.read_text("utf-8"))


def test_every_benchmark_has_its_module():
    assert [name for name, module in MODULES.items() if find_spec(module) is None] == []
