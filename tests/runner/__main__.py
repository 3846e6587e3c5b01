"""Run the long tests of this checkout, or continue where the last call for the same source tree has stopped.

`make faults`, `make faults-GROUP`, `make changed`, `make night` and `make slice` call this.
"""

import argparse
import math
import os
import subprocess
import sys
import time
from pathlib import Path

from tests import zygote, zygote_process
from tests.runner import report
from tests.runner.jobs import Job, find_jobs, slice_of
from tests.runner.record import Record, Result, Status, git, working_tree
from tests.runner.run import Settings, in_order, open_jobs, run
from tests.runner.tools import missing_tools
from tests.tiers import GROUPS

HANG_MINUTES = {"faults": 60, "night": 120}
"""The longest test is a random week. It takes about ten minutes, and an hour at night."""
INTERRUPTED = 130


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.runner", description=__doc__)
    parser.add_argument("only", nargs="*", metavar="GROUP|PATH", help="run only these groups, files or folders")
    parser.add_argument("--minutes", type=float, default=0, help="stop after about this time; 0 means no limit")
    parser.add_argument("--size", choices=HANG_MINUTES, default="faults", help="the number of repetitions (tests/scale.py)")
    parser.add_argument("--again", action="store_true", help="forget the results of the selected tests first")
    parser.add_argument("--slice", nargs="?", const="HEAD", metavar="TREE", help="run CI's jobs for this tree or commit")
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


def run_open_jobs(jobs: list[Job], record: Record, given: argparse.Namespace, deadline: float, tree: str) -> bool:
    """Return whether the run was interrupted."""

    def show(job: Job, result: Result) -> None:
        print(report.job_line(job, result))
        if result.failed:
            log = record.file(job, "log")
            print(*log.read_text(errors="replace").splitlines()[-report.LOG_LINES :], f"The whole log: {log}", sep="\n")

    if not given.slice:
        jobs = in_order(jobs, record, has_deadline=deadline < math.inf)
    jobs = open_jobs(jobs, record)
    is_warm = sys.platform == "linux" and not given.cold
    if jobs and is_warm:
        zygote_process.preload([*zygote.Kind.PROGRAMS.value, "hypothesis"])
    hang_seconds = 60 * (given.hang_minutes or HANG_MINUTES[given.size])
    options = ["--no-installs"] if given.slice else []
    if given.size != "night":
        options.append(f"--rotation={int(tree[:8], 16)}")
    return run(jobs, record, Settings(deadline, hang_seconds, is_warm, options), show)


def main() -> int:
    began_at, given, root = time.monotonic(), parse_arguments(), Path.cwd()
    sys.stdout.reconfigure(line_buffering=True)
    os.environ.update(DSD_TEST_SIZE=given.size, OMP_NUM_THREADS="1")
    jobs = selected(find_jobs(root), given.only)
    try:
        tree = working_tree(root)
        jobs = ci_jobs(jobs, root, given.slice) if given.slice else jobs
    except (subprocess.CalledProcessError, FileNotFoundError):
        sys.exit("git cannot name the source tree; run this at the top of a checkout, and name only a tree that it has")
    record = Record(root, tree, is_slice=bool(given.slice))
    if not record.try_lock():
        sys.exit("another call is running the long tests of this source tree; wait until it ends")
    for job in jobs if given.again else ():
        record.forget(job)
    print(f"Results and logs of the tree {tree[:12]}: {record.folder.relative_to(root)}")
    if missing := missing_tools(sorted({job.group for job in jobs})):
        print("Missing tools, whose tests will be skipped:", *missing, sep="\n  ")

    was_interrupted = run_open_jobs(jobs, record, given, began_at + 60 * (given.minutes or math.inf), tree)

    results, seconds = {job: record.result(job) for job in jobs}, time.monotonic() - began_at
    statuses = set(report.file_statuses(results).values())
    print("", *report.summary(results), f"This call took {seconds / 60:.1f} min.", sep="\n")
    if Status.FAILED in statuses:
        print("A failure stays until the source changes. To run a file anew: make faults ONLY=FILE AGAIN=1")
    if Status.UNFINISHED in statuses:
        print("The next call continues. A test that was cut off starts again only in a call with more time for it.")
    has_changed = working_tree(root) != tree
    if has_changed:
        print("The source has changed meanwhile, so these results hold for neither tree.")
    print(report.closing_line(results))
    if given.slice:
        print(report.pytest_line(results, seconds))
    ends_with_skips = Status.SKIPPED in statuses and Status.UNFINISHED not in statuses and not given.slice
    return INTERRUPTED if was_interrupted else int(Status.FAILED in statuses or ends_with_skips or has_changed)


if __name__ == "__main__":
    sys.exit(main())
