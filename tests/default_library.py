"""The fault groups run llama.cpp 1.0, as installed nodes do, unless DSD_LLAMA_LIBRARY is set. `make test` runs the wheel."""

import os
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from dsd_engine.llama_cpp.native import library
from tests.faults import builds
from tests.faults.gguf.source_build import compiled_library
from tests.tiers import GROUPS

WHEEL_GROUPS = "install", "windows", "simulation"
"""The first two test what is installed, and the last loads no library."""


def needs_build(tier):
    return tier in GROUPS and tier not in WHEEL_GROUPS and not os.environ.get(library.VARIABLE)


def pytest_configure(config):
    builds.may_build = not config.getoption("no_installs")


@pytest.fixture(scope="session", autouse=True)
def default_library(pytestconfig):
    """Yield the library, or None for the wheel. That stays if 1.0 cannot be built, and the tests that need 1.0 are skipped."""
    with pytest.MonkeyPatch.context() as patch:
        if needs_build(pytestconfig.getoption("tier")):
            with suppress(pytest.skip.Exception):
                patch.setenv(library.VARIABLE, str(compiled_library()))
        named = os.environ.get(library.VARIABLE)
        yield Path(named) if named else None


@pytest.fixture
def wheel(monkeypatch):
    """Run the wheel in this test, as earlier releases do."""
    monkeypatch.delenv(library.VARIABLE, raising=False)


if __name__ == "__main__":
    # make names the groups before it runs them, since MINUTES would cut the build off.
    if any(map(needs_build, sys.argv[1:])):
        with suppress(pytest.skip.Exception):
            compiled_library()
