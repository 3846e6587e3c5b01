"""The test tiers: `pytest --tier=NAME` runs one of them.

- `quick` runs the tests marked `quick`, which start no process and no swarm.
- `test` runs all tests that are not marked `faults`, and of those marked `sampled` only the first parameters.
- A fault group runs the tests marked `faults(GROUP)`, `scaled(GROUP)` or `sampled(GROUP)`. A skip fails there, since it would
  void a guarantee.

Some folders mark all of their tests, and that marker goes before a test's own. The markers `waits` and `wall_time` choose the
lane in which `tests/runner` runs a long test. Of a test marked `rotating`, `make faults` runs only a part of the cases.
"""

import gc
import re
from collections import defaultdict
from enum import Enum
from functools import cache
from pathlib import Path

import pytest

TESTS = Path(__file__).parent
GROUPS = (
    "core", "simulation", "grammars", "sessions", "commands", "failover", "load", "audits", "gguf", "cuda", "depth", "nat",
    "differential", "clients", "agents", "web", "openapi", "releases", "benchmarks", "install", "windows", "home", "weights",
    "images", "week",
)  # fmt: skip
FOLDER_GROUPS = "gguf", "cuda", "depth", "nat", "differential", "install", "windows", "home", "weights", "images", "week"
FOLDER_MARKERS = {
    **{f"core/{name}": pytest.mark.quick for name in ("activations", "speculation", "membership", "planning", "wire")},
    **dict.fromkeys(("core/prefix_cache", "core/cli", "client/failover"), pytest.mark.quick),
    **dict.fromkeys(("client/chat", "client/terminal", "test_layers.py"), pytest.mark.quick),
    **{f"faults/{group}": pytest.mark.faults(group) for group in FOLDER_GROUPS},
}
NO_RETRY = ("test_failover.py", "test_relay_kills.py", "test_leaks.py", "test_storage.py", "faults/week/*.py")
"""The files that get the marker `no_retry`. A lost frame, or a process that never exits, shows there as a timeout."""
NOT_APPLICABLE = "not applicable: "
"""The start of a skip reason that a fault group accepts: nothing that could be installed would make the test run."""
ROTATION = 3
"""One in so many cases of a rotating test runs. They repeat one check for many models, sizes or releases."""
GROUP_MARKER = re.compile(r"""mark\.(?:faults|scaled|sampled)\(["'](\w+)["']\)""")
IMPORTED_TESTS = re.compile(r"^from tests\.([\w.]*\btest_\w+) import (?:\*|.*\btest_|\([^)]*\btest_)", re.MULTILINE)


class Lane(Enum):
    """How a long test shares the machine. Each value is the expression that selects its tests for `pytest -m`."""

    COMPUTING = "not waits and not wall_time"
    WAITING = "waits and not wall_time"
    ALONE = "wall_time"


def groups_of(file: Path) -> set[str]:
    """Return the groups that a test file is in. This reads its text, since collecting all tests takes a minute."""
    return groups_of_folder(file) or set(GROUP_MARKER.findall(_text_of_tests(file)))


def groups_of_folder(file: Path) -> set[str]:
    return {group for marker in markers_of_path(file) for group in marker.args}


@cache
def markers_of_path(file: Path) -> list[pytest.MarkDecorator]:
    """Return the markers that a file gets by its folder or name. They are cached, since pathlib is slow and tests are many."""
    markers = [marker for folder, marker in FOLDER_MARKERS.items() if file.is_relative_to(TESTS / folder)]
    if any(map(file.match, NO_RETRY)):
        markers.append(pytest.mark.no_retry)
    return markers


def lanes_of(file: Path) -> list[Lane]:
    text, marked = _text_of_tests(file), {Lane.WAITING: "mark.waits", Lane.ALONE: "mark.wall_time"}
    return [Lane.COMPUTING, *(lane for lane, marker in marked.items() if marker in text)]


@cache
def _text_of_tests(file: Path) -> str:
    """Return the text of a file, and of the files from which it imports tests."""
    text = file.read_text("utf-8")
    return text + "".join(_text_of_tests(TESTS / f"{module.replace('.', '/')}.py") for module in IMPORTED_TESTS.findall(text))


def skip_if_installs_are_off(pytest_cache: pytest.Cache, what: str) -> None:
    """Call this before a download or a build that later runs reuse. CI's five minutes have no time for those."""
    if pytest_cache._config.getoption("no_installs"):
        pytest.skip(f"{what} is not installed yet, which `make faults` does")


def pytest_addoption(parser):
    parser.addoption("--tier", choices=("quick", "test", *GROUPS), help="run one tier or fault group (tests/tiers.py)")
    parser.addoption("--allow-skips", action="store_true", help="do not fail a skip in a fault group; tests/runner lists them")
    parser.addoption("--rotation", type=int, metavar="TURN", help="run only this turn's cases of the tests marked rotating")
    parser.addoption("--no-installs", action="store_true", help="skip the tests that would first download or build a program")


def pytest_configure(config):
    config.addinivalue_line("markers", "quick: runs in `make quick` too")
    config.addinivalue_line("markers", "faults(group): runs only in `make faults-GROUP`")
    config.addinivalue_line("markers", "scaled(group): runs small in `make test`, and at full size in `make faults-GROUP`")
    config.addinivalue_line("markers", "sampled(group): runs its first case in `make test`, and all in `make faults-GROUP`")
    config.addinivalue_line("markers", "waits: mostly sleeps, so it runs beside the tests that compute")
    config.addinivalue_line("markers", "wall_time: asserts a bound on real time, so it runs alone")
    config.addinivalue_line("markers", "rotating: `make faults` runs a third of its cases, and `make night` all")
    config.addinivalue_line("markers", "no_retry: a timeout may mean a leak or lost data, so it gets no second try")
    config.addinivalue_line("markers", "every_case: does not rotate, although its file does")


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
        for marker in markers_of_path(item.path):
            item.add_marker(marker, append=False)
    tier = config.getoption("tier")
    if tier == "test":
        require_visible_markers(items)
    if tier is not None:
        config.hook.pytest_deselected(items=[item for item in items if tier not in tiers_of(item)])
        items[:] = [item for item in items if tier in tiers_of(item)]
    if (turn := config.getoption("rotation")) is not None:
        resting = resting_cases(items, turn)
        config.hook.pytest_deselected(items=list(resting))
        items[:] = [item for item in items if item not in resting]
    return (yield)


def resting_cases(items, turn):
    """Return the cases of rotating tests that are left to other turns. Each test keeps at least one."""
    cases_by_test = defaultdict(list)
    for item in items:
        if item.get_closest_marker("rotating") and not item.get_closest_marker("every_case"):
            cases_by_test[item.parent, item.originalname].append(item)
    resting = set()
    for cases in cases_by_test.values():
        stride = min(ROTATION, len(cases))
        resting |= set(cases) - set(cases[turn % stride :: stride])
    return resting


def require_visible_markers(items):
    """Raise pytest.UsageError for a long test that `tests/runner` would miss, because its file's text lacks its marker."""
    groups, lanes = cache(groups_of), cache(lanes_of)
    for item in items:
        own_groups = tiers_of(item) - {"quick", "test"}
        if own_groups and not (own_groups <= groups(item.path) and lane_of(item) in lanes(item.path)):
            raise pytest.UsageError(f'{item.nodeid} has a hidden marker; spell it out in its file, as mark.faults("core")')


def lane_of(item):
    if item.get_closest_marker("wall_time"):
        return Lane.ALONE
    return Lane.WAITING if item.get_closest_marker("waits") else Lane.COMPUTING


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
    is_strict = config.getoption("tier") in GROUPS and not config.getoption("allow_skips")
    if report.skipped and is_strict and not hasattr(report, "wasxfail"):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if not reason.startswith(NOT_APPLICABLE):
            report.outcome, report.longrepr = "failed", f"a fault group cannot skip this test: {reason}"
    return report
