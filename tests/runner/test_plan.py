"""Which jobs there are, in which order they start, and which run together."""

import shutil
from dataclasses import replace

import pytest

from tests.runner import durations, release, report
from tests.runner.jobs import LARGE_DOWNLOADS, MAX_SLEEPERS, SHARDS, SLICE_JOBS, Job, Kind, find_jobs, slice_of
from tests.runner.record import Record, Result
from tests.runner.run import in_order, open_jobs
from tests.runner.tools import NEEDS, missing_tools
from tests.tiers import GROUPS, TESTS, Lane

pytestmark = pytest.mark.quick

COMPUTING, SLEEPER, TIMED = (Job("tests/test_a.py", "core", lane) for lane in Lane)
FULL_SIZE, WINE, ROUTERS = (Job("tests/test_b.py", group, Lane.COMPUTING) for group in ("depth", "windows", "nat"))
PASSED = Result(passed=["one"], is_finished=True, tree="a tree")
SKIPPED = Result(passed=["one"], skipped={"two": "there is no nginx"}, is_finished=True)


@pytest.fixture(scope="module")
def jobs():
    return find_jobs(TESTS.parent)


@pytest.fixture
def record(tmp_path):
    (tmp_path / "pyproject.toml").write_text('[project]\nversion = "1.0.0"')
    return Record(tmp_path, "a tree")


def test_every_group_has_jobs_and_the_tables_name_real_files_and_groups(jobs):
    assert {job.group for job in jobs} == set(GROUPS) >= set(NEEDS)
    assert {job.file for job in jobs} >= {*SHARDS, *LARGE_DOWNLOADS}
    assert len({job.name for job in jobs}) == len(jobs)
    assert not [job for job in jobs if "/smoke/" in job.file]


def test_a_file_that_imports_its_tests_is_in_their_group(jobs):
    assert Job("tests/gguf_swarm/test_long_prompts.py", "sessions", Lane.COMPUTING) in jobs


@pytest.mark.parametrize(
    ("job", "running", "fits"),
    [
        (COMPUTING, [COMPUTING, SLEEPER, SLEEPER], True),
        (COMPUTING, [COMPUTING] * 2, False),
        (SLEEPER, [COMPUTING] * 2, True),
        (SLEEPER, [SLEEPER] * MAX_SLEEPERS, False),
        (FULL_SIZE, [ROUTERS], True),
        (FULL_SIZE, [FULL_SIZE], False),
        (TIMED, [], True),
        (TIMED, [SLEEPER], False),
        (SLEEPER, [TIMED], False),
        (COMPUTING, [WINE], False),
    ],
)
def test_two_jobs_compute_with_sleepers_beside_them_and_a_timed_one_runs_alone(job, running, fits):
    assert job.fits_beside(running, is_cpu_idle=False) == fits


@pytest.mark.parametrize(("running", "fits"), [([ROUTERS] * 3, True), ([ROUTERS] * 4, False), ([TIMED], False)])
def test_an_idle_cpu_takes_up_to_four_jobs_but_none_beside_a_timed_one(running, fits):
    assert COMPUTING.fits_beside(running, is_cpu_idle=True) == fits


def test_the_longest_job_starts_first_unless_time_is_limited_and_timed_ones_come_last(record):
    for job, seconds in ((COMPUTING, 5), (ROUTERS, 100), (TIMED, 50)):
        record.save(job, Result(is_finished=True, wall_seconds=seconds))
    jobs = [TIMED, COMPUTING, FULL_SIZE, ROUTERS]
    assert in_order(jobs, record, has_deadline=False) == [ROUTERS, FULL_SIZE, COMPUTING, TIMED]
    assert in_order(jobs, record, has_deadline=True) == [COMPUTING, FULL_SIZE, ROUTERS, TIMED]


def test_committed_times_order_the_jobs_until_this_machine_has_its_own(record, tmp_path):
    jobs = [COMPUTING, ROUTERS, SLEEPER]
    (tmp_path / "tests").mkdir()
    for job, seconds in zip(jobs, (5, 100, 20), strict=True):
        record.save(job, Result(is_finished=True, wall_seconds=seconds, cpu_seconds=1))
    durations.update(tmp_path, Kind.FAULTS, jobs, record.times(jobs))
    shutil.rmtree(tmp_path / ".pytest_cache")
    fresh = Record(tmp_path, "a tree")
    assert in_order(jobs, fresh, has_deadline=False) == [ROUTERS, SLEEPER, COMPUTING]
    fresh.save(COMPUTING, Result(is_finished=True, wall_seconds=500))
    assert in_order(jobs, fresh, has_deadline=False) == [COMPUTING, ROUTERS, SLEEPER]


def test_only_a_pass_at_the_first_try_gives_a_time(record):
    record.save(COMPUTING, Result(passed=["one"], is_finished=True, wall_seconds=2.04, cpu_seconds=1))
    record.save(SLEEPER, Result(passed=["one"], flaky={"one": "TimeoutError"}, is_finished=True, wall_seconds=120))
    record.save(TIMED, SKIPPED)
    assert record.times([COMPUTING, SLEEPER, TIMED, ROUTERS]) == {COMPUTING.name: {"wall_seconds": 2.0, "cpu_seconds": 1}}


def test_the_release_list_names_existing_jobs(jobs):
    assert all(release.LIST.values())
    assert len({job.name for job in release.JOBS}) == len(release.JOBS)
    for job in release.JOBS:
        is_folder_of_quick_tests = job.group == "test" and any((TESTS.parent / job.file).glob("test_*.py"))
        assert is_folder_of_quick_tests or replace(job, keywords="") in jobs, job


def test_the_release_list_fits_its_budget_by_the_committed_times():
    times = durations.read(TESTS.parent)[Kind.RELEASE]
    measured = {job: durations.seconds_of(times, job) for job in release.JOBS if job.name in times}
    assert durations.longest_run_seconds(measured) <= release.BUDGET_SECONDS
    unmeasured = [job.file for job in release.JOBS if job not in measured]
    assert not unmeasured, "run python -m tests.runner --release, and then make durations"


def test_a_runs_bound_shares_jobs_between_two_cores_except_the_longest_and_those_that_run_alone():
    assert durations.longest_run_seconds({COMPUTING: 10, ROUTERS: 100, FULL_SIZE: 30, TIMED: 7}) == 20 + 100 + 7


def test_a_skipped_job_is_tried_again_after_the_others_and_a_failed_one_is_not(record):
    record.save(COMPUTING, SKIPPED)
    record.save(SLEEPER, Result(failed={"one": "assert False"}, is_finished=True))
    record.save(TIMED, PASSED)
    assert open_jobs([COMPUTING, SLEEPER, TIMED, ROUTERS], record) == [ROUTERS, COMPUTING]


@pytest.mark.parametrize("variable", ["DSD_LLAMA_LIBRARY", "PYTEST_ADDOPTS"])
def test_another_build_or_selection_of_tests_has_a_record_of_its_own(record, tmp_path, monkeypatch, variable):
    record.save(COMPUTING, PASSED)
    assert Record(tmp_path, "a tree").result(COMPUTING) == PASSED
    monkeypatch.setenv(variable, "another")
    assert Record(tmp_path, "a tree").result(COMPUTING) == Result(tree="a tree")


def test_a_file_passes_only_if_all_its_jobs_do():
    assert report.closing_line({COMPUTING: PASSED, TIMED: Result(), WINE: PASSED}) == "1 of 2 files passed, 0 failed"
    assert report.closing_line({COMPUTING: PASSED, TIMED: SKIPPED}) == "0 of 1 files passed, 0 failed, 1 skipped"


def test_the_slice_depends_only_on_the_tree_and_has_no_test_of_wall_time(jobs):
    slices = [slice_of(jobs, f"tree {number}") for number in range(40)]
    assert slices[0] == slice_of(jobs[::-1], "tree 0")
    chosen = {job for each in slices for job in each}
    assert len(chosen) > 10 * SLICE_JOBS
    assert {job.lane for job in chosen} == {Lane.COMPUTING}


def test_a_missing_tool_is_named_with_its_groups_and_its_package(monkeypatch):
    monkeypatch.setenv("PATH", "")
    assert missing_tools(["core", "depth", "images"]) == [
        "cc, for depth: apt-get install gcc",
        "chromium, for images: apt-get install chromium",
    ]
