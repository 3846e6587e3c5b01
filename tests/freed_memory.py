"""The pytest plugin that overwrites freed memory in some long tests, so that a use after free crashes at once."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests import linux, zygote
from tests.tiers import SHORT_TIERS, group_of

GROUPS = "failover", "load", "nat", "week"
"""These groups close connections that are in use.

The groups that measure a model's memory would see every allocated page touched.
"""


@contextmanager
def overwritten() -> Iterator[None]:
    """Overwrite what this process frees within the block, and what the programs free that it starts there."""
    with pytest.MonkeyPatch.context() as patch, linux.overwriting_freed_memory():
        for name, value in linux.OVERWRITE_FREED_MEMORY.items():
            patch.setenv(name, value)
            patch.setitem(zygote.ENVIRONMENT, name, value)
        yield


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    """Cover a test's fixtures too, since those of its module start the swarms."""
    is_long = item.config.getoption("tier") not in SHORT_TIERS
    if not (is_long and group_of(item) in GROUPS and sys.platform == "linux"):
        return (yield)
    with overwritten():
        return (yield)
