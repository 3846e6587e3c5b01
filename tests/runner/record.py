"""The results of the long tests for one version, which pytest's cache keeps from call to call, and which edits they outlast."""

import fcntl
import hashlib
import json
import os
import shutil
import subprocess
import tempfile
import tomllib
from dataclasses import asdict, dataclass, field, replace
from enum import StrEnum
from pathlib import Path

from tests.changed import PRODUCT, Change
from tests.runner import durations
from tests.runner.jobs import Job, Kind
from tests.runner.wording import is_only_reworded

FOLDER = ".pytest_cache/d/faults"
KEPT_RECORDS = 10
SELECTING_VARIABLES = ("DSD_", "PYTEST_ADDOPTS")
"""How the variables begin that select other tests or builds. Each set of their values has a record of its own."""


class Status(StrEnum):
    """The state of a job, or of a file. A file has the first of these that one of its jobs has."""

    FAILED = "failed"
    UNFINISHED = "unfinished"
    SKIPPED = "skipped"
    """A test lacked a tool or a download."""
    PASSED = "passed"


@dataclass
class Result:
    """What a job has done so far. A job that was cut off continues with the tests that it lacks."""

    passed: list[str] = field(default_factory=list)
    failed: dict[str, str] = field(default_factory=dict)
    """The error of each test. A failure outside any test stands under the file's name."""
    timed_out: dict[str, str] = field(default_factory=dict)
    """The error of each test that awaits its second try. Until then it counts as failed."""
    flaky: dict[str, str] = field(default_factory=dict)
    """The first error of each test that has passed only on its second try."""
    skipped: dict[str, str] = field(default_factory=dict)
    """What each test has lacked. The next call tries these again."""
    not_applicable: dict[str, str] = field(default_factory=dict)
    """The reason of each skip that no installation would mend."""
    is_finished: bool = False
    wall_seconds: float = 0.0
    cpu_seconds: float = 0.0
    """The CPU time of pytest and of all its descendants."""
    cut_off_seconds: float = 0.0
    """How long its next test had run when a call's time was up."""
    tree: str = ""
    """The source tree for which this result holds."""
    earlier_failures: dict[str, dict[str, str]] = field(default_factory=dict)
    """What `failed` held before each repair, by the tree. It counts again if the repair is taken back."""

    @property
    def status(self) -> Status:
        if self.failed or self.timed_out:
            return Status.FAILED
        if not self.is_finished:
            return Status.UNFINISHED
        return Status.SKIPPED if self.skipped else Status.PASSED

    @property
    def settled_tests(self) -> set[str]:
        """The tests that do not run again until an edit. A failed one is among them, so that no retry can hide it."""
        return {*self.passed, *self.failed, *self.not_applicable}

    @property
    def awaits_retry(self) -> bool:
        return self.is_finished and bool(self.timed_out) and not self.failed


class Record:
    """A folder with a result and a log for each job, as they hold for the source tree `tree`."""

    def __init__(self, root: Path, tree: str, kind: Kind = Kind.FAULTS) -> None:
        self._root, self._tree, self._kind = root, tree, kind
        self._changes: dict[str, Change | None] = {tree: Change([], root)}
        self.version = tomllib.loads((root / "pyproject.toml").read_text())["project"]["version"]
        settings = sorted((name, value) for name, value in os.environ.items() if name.startswith(SELECTING_VARIABLES))
        selection = hashlib.sha256(repr(settings).encode()).hexdigest()[:6]
        self.folder = root / FOLDER / "records" / f"{self.version}-{kind}-{selection}"
        self._durations = root / FOLDER / f"seconds-{kind}"
        committed = durations.read(root)
        self._committed_times = committed[Kind.RELEASE] | committed.get(kind, committed[Kind.FAULTS])
        for folder in (self.folder, self._durations):
            folder.mkdir(parents=True, exist_ok=True)
        os.utime(self.folder)
        for old in sorted(self.folder.parent.iterdir(), key=os.path.getmtime)[:-KEPT_RECORDS]:
            shutil.rmtree(old)

    def try_lock(self) -> bool:
        """Hold the record until this process ends. Forked jobs do not inherit the lock."""
        try:
            fcntl.lockf(os.open(self.folder / "lock", os.O_WRONLY | os.O_CREAT), fcntl.LOCK_EX | fcntl.LOCK_NB)
        except (BlockingIOError, PermissionError):
            return False
        return True

    def file(self, job: Job, suffix: str) -> Path:
        return self.folder / f"{job.name}.{suffix}"

    def result(self, job: Job) -> Result:
        """Return what still holds of a job's results, after the edits since it ran."""
        file = self.file(job, "json")
        stored = Result(**json.loads(file.read_text())) if file.exists() else Result(tree=self._tree)
        if stored.failed and not self._may_be_repaired(job, stored.tree):
            return stored
        failures = stored.earlier_failures | ({stored.tree: stored.failed} if stored.failed else {})
        for tree, failed in failures.items():
            if not self._may_be_repaired(job, tree):
                return Result(failed=failed, is_finished=True, tree=tree, earlier_failures=failures)
        if stored.failed or self.is_outdated(job, stored.tree):
            return Result(tree=self._tree, earlier_failures=failures)
        return replace(stored, tree=self._tree)

    def is_outdated(self, job: Job, tree: str) -> bool:
        """Return whether a pass on another tree says nothing of this one. Only `make faults` keeps any across an edit."""
        if self._kind is not Kind.FAULTS:
            return tree != self._tree
        change = self._change_since(tree)
        return change is None or change.touches(job.file, job.group)

    def _may_be_repaired(self, job: Job, tree: str) -> bool:
        change = self._change_since(tree)
        return change is None or change.has_product_code or change.touches(job.file, job.group)

    def _change_since(self, tree: str) -> Change | None:
        """Return None if git has pruned that tree."""
        if tree not in self._changes:
            try:
                self._changes[tree] = Change(self._paths_changed_since(tree), self._root)
            except subprocess.CalledProcessError:
                self._changes[tree] = None
        return self._changes[tree]

    def _paths_changed_since(self, tree: str) -> list[str]:
        """Leave out the modules of the product and the testbed in which only comments and docstrings differ."""
        fields = git(self._root, "diff-tree", "-r", "-z", "--name-status", tree, self._tree).split("\0")[:-1]
        paths = []
        for status, path in zip(fields[::2], fields[1::2], strict=True):
            is_edited_module = status == "M" and path.startswith((*PRODUCT, "testbed/")) and path.endswith(".py")
            versions = (git(self._root, "show", f"{each}:{path}") for each in (tree, self._tree))
            if not (is_edited_module and is_only_reworded(*versions)):
                paths.append(path)
        return paths

    def save(self, job: Job, result: Result) -> None:
        _write(self.file(job, "json"), json.dumps(asdict(replace(result, tree=result.tree or self._tree)), indent=1))
        if result.status is Status.PASSED:
            _write(self._durations / job.name, str(result.wall_seconds))

    def forget_passes(self, job: Job) -> None:
        """Let a job start anew, unless it has failed."""
        result = self.result(job)
        if result.status is not Status.FAILED:
            self.save(job, Result(earlier_failures=result.earlier_failures))

    def usual_seconds(self, job: Job) -> float | None:
        """Return the wall time of the job's latest pass on this machine, or else the committed one."""
        file = self._durations / job.name
        return float(file.read_text()) if file.exists() else durations.seconds_of(self._committed_times, job)

    def times(self, jobs: list[Job]) -> durations.Times:
        """Return the times of the jobs that have passed at their first try, on any tree of this version."""
        files = {job: self.file(job, "json") for job in jobs}
        results = {job: Result(**json.loads(file.read_text())) for job, file in files.items() if file.exists()}
        return {
            job.name: {"wall_seconds": round(result.wall_seconds, 1), "cpu_seconds": round(result.cpu_seconds, 1)}
            for job, result in results.items()
            if result.status is Status.PASSED and not result.flaky
        }


def _write(file: Path, text: str) -> None:
    partial = file.with_name(f"{file.name}.partial")
    partial.write_text(text)
    partial.replace(file)


def git(root: Path, *arguments: str, **variables: str) -> str:
    return subprocess.check_output(["git", *arguments], cwd=root, env=os.environ | variables, text=True).strip()


def working_tree(root: Path) -> str:
    """Return the hash of the tree that a commit of all changes would have."""
    with tempfile.TemporaryDirectory() as folder:
        index = str(Path(folder, "index"))
        shutil.copy2(root / git(root, "rev-parse", "--git-path", "index"), index)  # It knows which files are unchanged.
        git(root, "add", "--all", GIT_INDEX_FILE=index)
        return git(root, "write-tree", GIT_INDEX_FILE=index)
