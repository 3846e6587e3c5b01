"""The test tiers: `pytest --tier=NAME` runs one of them.

- `quick` runs the tests marked `quick`, which start no process and no swarm.
- `test` runs all tests that are not marked `faults`, and of those marked `sampled` only the first parameters.
- A fault group runs the tests marked `faults(GROUP)`, `scaled(GROUP)` or `sampled(GROUP)`. A skip fails there, since it would
  void a guarantee.

Some folders mark all of their tests, and that marker goes before a test's own.
"""

import gc
from collections import Counter
from pathlib import Path

import pytest

TESTS = Path(__file__).parent
GROUPS = (
    "core", "simulation", "grammars", "sessions", "commands", "failover", "load", "audits", "gguf", "depth", "nat",
    "differential", "clients", "agents", "web", "openapi", "releases", "benchmarks", "install", "windows", "home", "weights",
    "images", "week",
)  # fmt: skip
FOLDER_MARKERS = {
    **{f"core/{name}": pytest.mark.quick for name in ("activations", "cli", "decoding", "membership", "pipelines", "wire")},
    **dict.fromkeys(("client/chat", "client/terminal", "test_layers.py"), pytest.mark.quick),
    **{
        f"faults/{group}": pytest.mark.faults(group)
        for group in ("gguf", "depth", "nat", "differential", "install", "windows", "home", "weights", "images", "week")
    },
}
SLOW_FILES = {TESTS / "end_to_end" / f"test_{name}.py" for name in ("mixed_releases", "failover", "short_week", "demo")}
"""Files with one long test, which an order by the number of tests would run last."""
NOT_APPLICABLE = "not applicable: "
"""The start of a skip reason that a fault group accepts: nothing that could be installed would make the test run."""


def pytest_addoption(parser):
    parser.addoption("--tier", choices=("quick", "test", *GROUPS), help="run one tier or fault group (tests/tiers.py)")


def pytest_configure(config):
    config.addinivalue_line("markers", "quick: runs in `make quick` too")
    config.addinivalue_line("markers", "faults(group): runs only in `make faults-GROUP`")
    config.addinivalue_line("markers", "scaled(group): runs small in `make test`, and at full size in `make faults-GROUP`")
    config.addinivalue_line("markers", "sampled(group): runs its first case in `make test`, and all in `make faults-GROUP`")


@pytest.hookimpl(wrapper=True)
def pytest_collection(session):
    """Hide the imported modules and collected tests from the garbage collector, which would scan them again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()
        gc.collect()
        gc.freeze()
        if session.config.getoption("tier") == "test":
            gc.freeze = gc.unfreeze = lambda: None  # or a node in this process would scan them whenever it unloads layers


def pytest_ignore_collect(collection_path, config):
    """Collect tests/faults for every tier but `quick`. A bare `pytest` leaves it out (`norecursedirs`)."""
    if collection_path == TESTS / "faults" and config.getoption("tier") not in (None, "quick"):
        return False
    return None


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config, items):
    for item in items:
        for folder, marker in FOLDER_MARKERS.items():
            if item.path.is_relative_to(TESTS / folder):
                item.add_marker(marker, append=False)
    tier = config.getoption("tier")
    if tier is not None:
        config.hook.pytest_deselected(items=[item for item in items if tier not in tiers_of(item)])
        items[:] = [item for item in items if tier in tiers_of(item)]
    yield
    if tier == "test":
        start_slow_files_first(items)


def start_slow_files_first(items):
    """Put the slow files first and then those with most tests, so that the workers finish together."""
    sizes = Counter(item.path for item in items)
    items.sort(key=lambda item: (item.path not in SLOW_FILES, -sizes[item.path]))


def tiers_of(item):
    """Return the tiers that run a test. Raises pytest.UsageError for a fault test that no group would run."""
    only, also = item.get_closest_marker("faults"), item.get_closest_marker("scaled")
    if sampled := item.get_closest_marker("sampled"):
        is_later_case = hasattr(item, "callspec") and any(item.callspec.indices.values())
        only, also = only or (sampled if is_later_case else None), sampled
    is_mistyped = any(marker and marker.args not in [(group,) for group in GROUPS] for marker in (only, also))
    if is_mistyped or (not only and item.path.is_relative_to(TESTS / "faults")):
        raise pytest.UsageError(f"{item.nodeid} is in no fault group; mark it with one of {', '.join(GROUPS)}")
    if only:
        return set(only.args)
    return {"test", *(also.args if also else ()), *(["quick"] if item.get_closest_marker("quick") else ())}


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    return _fail_if_skipped((yield), item.config)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    return _fail_if_skipped((yield), collector.config)


def _fail_if_skipped(report, config):
    if report.skipped and config.getoption("tier") in GROUPS and not hasattr(report, "wasxfail"):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if not reason.startswith(NOT_APPLICABLE):
            report.outcome, report.longrepr = "failed", f"a fault group cannot skip this test: {reason}"
    return report
