"""The pytest plugin that forks the tests' programs from zygotes."""

from collections.abc import Iterator

import pytest

from tests import zygote
from tests.tiers import LONG_TIERS


@pytest.fixture(scope="session", autouse=True)
def quick_starts(pytestconfig: pytest.Config) -> Iterator[None]:
    is_long = pytestconfig.getoption("tier") in LONG_TIERS
    with zygote.installed(zygote.kind_for_long_tests if is_long else zygote.kind_for_pytest):
        yield


@pytest.fixture
def true_starts() -> Iterator[None]:
    """The test's programs start as a user's do, and are not forked from a zygote."""
    with zygote.suspended():
        yield
