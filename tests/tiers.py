"""The test tiers: `pytest --tier=NAME` runs one of them.

- `quick` runs the tests marked `quick`, which start no process and no swarm.
- `test` runs all tests that are not marked `faults`, and of those marked `sampled` only the first parameters.
- A fault group runs the tests marked `faults(GROUP)`, `scaled(GROUP)` or `sampled(GROUP)`.
- `release` and `ci` run the long tests with that marker, which `tests/gates.py` gives out.

A skip fails in a long tier, since it would void a guarantee. Some folders mark all of their tests, and that marker goes before
a test's own. Of a test marked `rotating`, a long tier runs only a part of the cases, except at night.
"""

import gc
import re
from collections import defaultdict
from functools import cache
from pathlib import Path

import pytest

from dsd_core.release import RELEASE
from tests import scale
from tests.gates import GATES, may_name, position_in

TESTS = Path(__file__).parent
SHORT_TIERS = "quick", "test"
GROUPS = (
    "core", "simulation", "grammars", "sessions", "commands", "failover", "load", "audits", "gguf", "cuda", "depth", "nat",
    "differential", "clients", "agents", "web", "openapi", "releases", "benchmarks", "install", "windows", "home", "weights",
    "images", "week",
)  # fmt: skip
FOLDER_GROUPS = "gguf", "cuda", "depth", "nat", "differential", "install", "windows", "home", "weights", "images", "week"
LONG_TIERS = *GROUPS, *GATES
FOLDER_MARKERS = {
    **{f"core/{name}": pytest.mark.quick for name in ("activations", "speculation", "membership", "planning", "wire")},
    **dict.fromkeys(("core/prefix_cache", "core/cli", "client/swarm/failover"), pytest.mark.quick),
    **dict.fromkeys(("client/chat", "client/cli/terminal", "test_layers.py"), pytest.mark.quick),
    **{f"faults/{group}": pytest.mark.faults(group) for group in FOLDER_GROUPS},
}
NO_RETRY = ("test_failover.py", "test_relay_kills.py", "test_leaks.py", "test_storage.py", "faults/week/*.py")
"""The files that get the marker `no_retry`. A lost frame, or a process that never exits, shows there as a timeout."""
SLOW_FOLDERS = "tests/end_to_end/", "tests/faults/", "tests/gguf_swarm/"
"""The files in these folders take the longest, since they start processes."""
NOT_APPLICABLE = "not applicable: "
"""The start of a skip reason that a fault group accepts: nothing that could be installed would make the test run."""
ROTATION = 3
"""One in so many cases of a rotating test runs. They repeat one check for many models, sizes or releases."""
GROUP_MARKER = re.compile(r"""mark\.(?:faults|scaled|sampled)\(["'](\w+)["']\)""")
IMPORTED_TESTS = re.compile(r"^from tests\.([\w.]*\btest_\w+) import (?:\*|.*\btest_|\([^)]*\btest_)", re.MULTILINE)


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


@cache
def _text_of_tests(file: Path) -> str:
    """Return the text of a file, and of the files from which it imports tests."""
    text = file.read_text("utf-8")
    return text + "".join(_text_of_tests(TESTS / f"{module.replace('.', '/')}.py") for module in IMPORTED_TESTS.findall(text))


def pytest_addoption(parser):
    parser.addoption("--tier", choices=(*SHORT_TIERS, *LONG_TIERS), help="run one tier or fault group (tests/tiers.py)")


def pytest_configure(config):
    config.addinivalue_line("markers", "quick: runs in `make quick` too")
    config.addinivalue_line("markers", "faults(group): runs only in `make faults-GROUP`")
    config.addinivalue_line("markers", "scaled(group): runs small in `make test`, and at full size in `make faults-GROUP`")
    config.addinivalue_line("markers", "sampled(group): runs its first case in `make test`, and all in `make faults-GROUP`")
    config.addinivalue_line("markers", "release: runs in `make release` (tests/gates.py)")
    config.addinivalue_line("markers", "ci: runs in `.ci/run` (tests/gates.py)")
    config.addinivalue_line("markers", "waits: mostly sleeps, so its file starts first")
    config.addinivalue_line("markers", "wall_time: asserts a bound on real time, so make runs it on an idle host")
    config.addinivalue_line("markers", "rotating: a long tier runs a third of its cases, and `make night` all")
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
    """Import only the files that may have tests of a long tier. A bare `pytest` leaves out tests/faults (`norecursedirs`)."""
    tier = config.getoption("tier")
    if collection_path == TESTS / "faults" and tier not in (None, "quick"):
        return False
    if tier in LONG_TIERS and collection_path.match("test_*.py"):
        groups = groups_of(collection_path)
        file = collection_path.relative_to(config.rootpath).as_posix()
        is_needed = may_name(GATES[tier], file, groups) if tier in GATES else tier in groups
        return None if is_needed else True
    return None


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(session, config, items):
    for item in items:
        add_markers(item)
    tier = config.getoption("tier")
    if tier == "test":
        require_visible_markers(items)
    if tier in GROUPS and not hasattr(config, "workerinput"):  # A worker of xdist would crash on the error.
        require_tests_of(tier, items, session)
    if tier is not None:
        deselect(config, items, {item for item in items if tier not in tiers_of(item)})
    if tier in LONG_TIERS and not scale.IS_NIGHT:
        deselect(config, items, resting_cases(items, turn_of(RELEASE)))
    result = yield
    if tier is not None:
        put_long_files_first(items, tier)
    return result


def add_markers(item):
    for marker in markers_of_path(item.path):
        item.add_marker(marker, append=False)
    if group := group_of(item):
        for name, gate in GATES.items():
            if position_in(gate, group, item) is not None:
                item.add_marker(name)


def deselect(config, items, unwanted):
    config.hook.pytest_deselected(items=list(unwanted))
    items[:] = [item for item in items if item not in unwanted]


def put_long_files_first(items, tier):
    """Order whole files so that xdist's workers finish together. The tests of a file keep their order."""
    ranks = defaultdict(list)
    for item in items:
        position = position_in(GATES[tier], group_of(item), item) if tier in GATES else 0
        starts_processes = item.nodeid.startswith(SLOW_FOLDERS)
        ranks[item.path].append((item.get_closest_marker("waits") is None, position, not starts_processes))
    first_ranks = {file: min(own) for file, own in ranks.items()}
    items.sort(key=lambda item: first_ranks[item.path])


def turn_of(version):
    """Return the turn of a version's rotating tests. A repair thus draws no untried case, and the next version does."""
    return sum(map(int, re.findall(r"\d+", version)))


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
    """Raise pytest.UsageError for a long test that its group would not collect, because its file's text lacks its marker."""
    groups = cache(groups_of)
    for item in items:
        if group_of(item) not in (None, *groups(item.path)):
            raise pytest.UsageError(f'{item.nodeid} has a hidden marker; spell it out in its file, as mark.faults("core")')


def require_tests_of(group, items, session):
    """Raise pytest.UsageError if `ONLY=` names no test of a group. Either of make's parts may be empty, so it would pass."""
    groups = set(map(group_of, items))
    if group not in groups and not session.testsfailed:
        targets = " or ".join(sorted(f"`make faults-{each}`" if each else "`make test`" for each in groups))
        raise pytest.UsageError(f"none of these tests is in the group {group}" + (f"; run {targets}" if groups else ""))


def group_of(item):
    """Return the fault group of a test, or None. Raises pytest.UsageError for a long test that no group would run."""
    markers = (item.get_closest_marker(name) for name in ("faults", "sampled", "scaled"))
    groups = [marker.args for marker in markers if marker]
    is_mistyped = any(len(named) != 1 or named[0] not in GROUPS for named in groups)
    if is_mistyped or (not item.get_closest_marker("faults") and item.path.is_relative_to(TESTS / "faults")):
        raise pytest.UsageError(f"{item.nodeid} is in no fault group; mark it with one of {', '.join(GROUPS)}")
    return groups[0][0] if groups else None


def tiers_of(item):
    """Return the tiers that run a test."""
    tiers = {name for name in GATES if item.get_closest_marker(name)}
    if group := group_of(item):
        tiers.add(group)
    is_later_case = hasattr(item, "callspec") and any(item.callspec.indices.values())
    if item.get_closest_marker("faults") or (item.get_closest_marker("sampled") and is_later_case):
        return tiers
    return tiers | {"test", "quick"} if item.get_closest_marker("quick") else tiers | {"test"}


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    return _fail_if_skipped((yield), item.config)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    return _fail_if_skipped((yield), collector.config)


def _fail_if_skipped(report, config):
    is_strict = config.getoption("tier") in LONG_TIERS
    if report.skipped and is_strict and not hasattr(report, "wasxfail"):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if not reason.startswith(NOT_APPLICABLE):
            report.outcome, report.longrepr = "failed", f"a fault group cannot skip this test: {reason}"
    return report
