"""Run the long tests of this checkout, or continue where the last call has stopped.

`make faults`, `make faults-GROUP`, `make changed`, `make night`, `make slice`, `make release` and `make durations` call this.
"""

import argparse
import math
import os
import re
import subprocess
import sys
import time
from pathlib import Path

from tests import isolation, zygote, zygote_process  # noqa: F401 - the jobs inherit the imports, so the isolation comes first
from tests.runner import durations, file_times, release, report
from tests.runner.jobs import Job, Kind, find_jobs, slice_of
from tests.runner.record import Record, Result, Status, git, working_tree
from tests.runner.run import Settings, in_order, open_jobs, run
from tests.runner.tools import missing_for_release, missing_tools
from tests.tiers import GROUPS

HANG_MINUTES = {"faults": 60, "night": 120}
"""The longest test is a random week. It takes about ten minutes, and an hour at night."""
INTERRUPTED = 130


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.runner", description=__doc__)
    parser.add_argument("only", nargs="*", metavar="GROUP|PATH", help="run only these groups, files or folders")
    parser.add_argument("--minutes", type=float, default=0, help="stop after about this time; 0 means no limit")
    parser.add_argument("--size", choices=HANG_MINUTES, default="faults", help="the number of repetitions (tests/scale.py)")
    parser.add_argument("--again", action="store_true", help="forget the passes of the selected tests first")
    parser.add_argument("--slice", nargs="?", const="HEAD", metavar="TREE", help="run CI's jobs for this tree or commit")
    parser.add_argument("--release", action="store_true", help="run the fixed list of tests/runner/release.py")
    parser.add_argument("--save-durations", action="store_true", help=f"only copy the recorded times into {durations.FILE}")
    parser.add_argument("--hang-minutes", type=float, help="fail a file if none of its tests ends for this long")
    parser.add_argument("--cold", action="store_true", help="preload nothing, and start programs as plain pytest does")
    return parser.parse_args()


def selected(jobs: list[Job], names: list[str]) -> list[Job]:
    def is_named(job: Job, name: str) -> bool:
        return job.group == name if name in GROUPS else Path(job.file).resolve().is_relative_to(Path(name).resolve())

    for name in names:
        if not any(is_named(job, name) for job in jobs):
            sys.exit(f"{name} has no long tests; name a test file, a folder, or one of {', '.join(GROUPS)}")
    return [job for job in jobs if not names or any(is_named(job, name) for name in names)]


def ci_jobs(jobs: list[Job], root: Path, commit_or_tree: str) -> list[Job]:
    tree = git(root, "rev-parse", f"{commit_or_tree}^{{tree}}")
    jobs = slice_of(jobs, tree)
    print(f"A slice of the long tests. To repeat it: make slice TREE={tree}")
    print(*(f"  {job.file} ({job.group})" for job in jobs), sep="\n")
    return jobs


def kind_of(given: argparse.Namespace) -> Kind:
    if given.release:
        return Kind.RELEASE
    return Kind.SLICE if given.slice else Kind(given.size)


def pytest_options(kind: Kind, version: str, tree: str) -> list[str]:
    """`make faults` rotates by the version, so that a repair draws no untried case. The next version takes the next turn."""
    if kind is Kind.FAULTS:
        turn = sum(map(int, re.findall(r"\d+", version)))
        return [f"--rotation={turn}"]
    return ["--no-installs", f"--rotation={int(tree[:8], 16)}"] if kind is Kind.SLICE else []


def run_open_jobs(jobs: list[Job], record: Record, given: argparse.Namespace, deadline: float, tree: str) -> bool:
    """Return whether the run was interrupted."""

    def show(job: Job, result: Result) -> None:
        print(report.job_line(job, result))
        if result.status is Status.FAILED:
            log = record.file(job, "log")
            print(*log.read_text(errors="replace").splitlines()[-report.LOG_LINES :], f"The whole log: {log}", sep="\n")

    if not given.slice:
        jobs = in_order(jobs, record, has_deadline=deadline < math.inf)
    is_warm = sys.platform == "linux" and not given.cold
    has_work = open_jobs(jobs, record) or any(record.result(job).awaits_retry for job in jobs)
    if has_work and is_warm:
        zygote_process.preload([*zygote.Kind.PROGRAMS.value, "hypothesis"])
    hang_seconds = 60 * (given.hang_minutes or HANG_MINUTES[given.size])
    options = pytest_options(kind_of(given), record.version, tree)
    return run(jobs, record, Settings(deadline, hang_seconds, is_warm, options, is_strict=given.release), show)


def save_durations(root: Path, tree: str) -> None:
    recorded = {Kind.TEST: file_times.recorded(root)}
    for kind, jobs in ((Kind.FAULTS, find_jobs(root)), (Kind.RELEASE, release.JOBS)):
        recorded[kind] = jobs, Record(root, tree, kind).times(jobs)
    for kind, (jobs, measured) in recorded.items():
        durations.update(root, kind, jobs, measured)
        print(f"make {kind}: {len(measured)} of {len(jobs)} jobs have a recorded time, which is now in {durations.FILE}")


def print_advice(statuses: set[Status]) -> None:
    if Status.FAILED in statuses:
        print("A failure stays until its test or the product changes. To look into it, run its test with plain pytest.")
    if Status.UNFINISHED in statuses:
        print("The next call continues. A test that was cut off starts again only in a call with more time for it.")


def has_failed(kind: Kind, statuses: set[Status]) -> bool:
    if kind is Kind.RELEASE:
        return statuses != {Status.PASSED}
    ends_with_skips = Status.SKIPPED in statuses and Status.UNFINISHED not in statuses and kind is not Kind.SLICE
    return Status.FAILED in statuses or ends_with_skips


def main() -> int:
    began_at, given, root = time.monotonic(), parse_arguments(), Path.cwd()
    sys.stdout.reconfigure(line_buffering=True)
    os.environ.update(DSD_TEST_SIZE=given.size, OMP_NUM_THREADS="1")
    kind = kind_of(given)
    jobs = selected(release.JOBS if given.release else find_jobs(root), given.only)
    try:
        tree = working_tree(root)
        jobs = ci_jobs(jobs, root, given.slice) if given.slice else jobs
    except (subprocess.CalledProcessError, FileNotFoundError):
        sys.exit("git cannot name the source tree; run this at the top of a checkout, and name only a tree that it has")
    if given.save_durations:
        save_durations(root, tree)
        return 0
    record = Record(root, tree, kind)
    if not record.try_lock():
        sys.exit("another call is running the long tests of this checkout; wait until it ends")
    for job in jobs if given.again else ():
        record.forget_passes(job)
    print(f"Results and logs: {record.folder.relative_to(root)}")
    print(f"So far, for the tree {tree[:12]}: {report.closing_line({job: record.result(job) for job in jobs})}")
    if missing := missing_for_release() if given.release else missing_tools(sorted({job.group for job in jobs})):
        print("Missing tools, whose tests will be skipped:", *missing, sep="\n  ")

    was_interrupted = run_open_jobs(jobs, record, given, began_at + 60 * (given.minutes or math.inf), tree)

    results, seconds = {job: record.result(job) for job in jobs}, time.monotonic() - began_at
    statuses = set(report.file_statuses(results).values())
    print("", *report.summary(results), f"This call took {seconds / 60:.1f} min.", sep="\n")
    print_advice(statuses)
    final_tree = working_tree(root)
    if final_tree != tree:
        print("The source has changed meanwhile, so the passes that the change touches hold for neither tree.")
        after_edit = Record(root, final_tree, kind)
        for job in jobs:
            if after_edit.is_outdated(job, tree):
                record.forget_passes(job)
    if given.release:
        faults = Record(root, final_tree)
        of_faults = {job: faults.result(job) for job in find_jobs(root)}
        print(*report.failure_lines(of_faults), report.completeness_line(faults.version, of_faults), sep="\n")
        statuses |= {result.status for result in of_faults.values()} & {Status.FAILED}
    print(report.closing_line(results))
    if given.slice:
        print(report.pytest_line(results, seconds))
    return INTERRUPTED if was_interrupted else int(has_failed(kind, statuses) or final_tree != tree)


if __name__ == "__main__":
    sys.exit(main())
