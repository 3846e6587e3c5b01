"""The long tiers run llama.cpp 1.0, as installed nodes do, unless DSD_LLAMA_LIBRARY is set. `make test` runs the wheel."""

import os
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from dsd_engine.llama_cpp.native import library
from tests.faults.gguf.source_build import compiled_library
from tests.tiers import LONG_TIERS, groups_of_folder

INSTALLED_GROUPS = {"install", "windows"}
"""These groups test what is installed, which has the wheel."""
WHEEL_TIERS = *INSTALLED_GROUPS, "simulation", "ci"
"""The simulation loads no library, and CI has no time to compile one."""


def needs_build(tier):
    return tier in LONG_TIERS and tier not in WHEEL_TIERS and not os.environ.get(library.VARIABLE)


@pytest.fixture(scope="session", autouse=True)
def default_library(pytestconfig):
    """Yield the library, or None for the wheel. That stays if 1.0 cannot be built, and the tests that need 1.0 are skipped."""
    with pytest.MonkeyPatch.context() as patch:
        if needs_build(pytestconfig.getoption("tier")):
            with suppress(pytest.skip.Exception):
                patch.setenv(library.VARIABLE, str(compiled_library()))
        named = os.environ.get(library.VARIABLE)
        yield Path(named) if named else None


@pytest.fixture(scope="module", autouse=True)
def wheel_of_installations(request, default_library):
    """Hide the library from the installations that the release's gate tests between other groups."""
    with pytest.MonkeyPatch.context() as patch:
        if request.config.getoption("tier") == "release" and groups_of_folder(request.path) & INSTALLED_GROUPS:
            patch.delenv(library.VARIABLE, raising=False)
        yield


@pytest.fixture
def wheel(monkeypatch):
    """Run the wheel in this test, as earlier releases do."""
    monkeypatch.delenv(library.VARIABLE, raising=False)


if __name__ == "__main__":
    # make compiles before the tests begin, since the build would exceed a test's time limit.
    if needs_build(sys.argv[1]):
        with suppress(pytest.skip.Exception):
            compiled_library()
