"""The results of the long tests for one source tree, which pytest's cache keeps from call to call."""

import fcntl
import hashlib
import json
import os
import shutil
import subprocess
import tempfile
from dataclasses import asdict, dataclass, field
from enum import StrEnum
from pathlib import Path

from tests.runner.jobs import Job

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

    @property
    def status(self) -> Status:
        if self.failed:
            return Status.FAILED
        if not self.is_finished:
            return Status.UNFINISHED
        return Status.SKIPPED if self.skipped else Status.PASSED

    @property
    def settled_tests(self) -> set[str]:
        """The tests that never run again for this tree. A failed one is among them, so that no retry can hide it."""
        return {*self.passed, *self.failed, *self.not_applicable}


class Record:
    """A folder with a result and a log for each job. A slice has its own, since it may run the wheel in place of 1.0."""

    def __init__(self, root: Path, tree: str, *, is_slice: bool = False) -> None:
        settings = sorted((name, value) for name, value in os.environ.items() if name.startswith(SELECTING_VARIABLES))
        if is_slice:
            settings.append(("slice", ""))
        self.folder = root / FOLDER / "trees" / f"{tree[:12]}-{hashlib.sha256(repr(settings).encode()).hexdigest()[:6]}"
        self._durations = root / FOLDER / f"seconds-{os.environ['DSD_TEST_SIZE']}"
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
        file = self.file(job, "json")
        return Result(**json.loads(file.read_text())) if file.exists() else Result()

    def save(self, job: Job, result: Result) -> None:
        _write(self.file(job, "json"), json.dumps(asdict(result), indent=1))
        if result.status is Status.PASSED:
            _write(self._durations / job.name, str(result.wall_seconds))

    def forget(self, job: Job) -> None:
        for suffix in ("json", "log"):
            self.file(job, suffix).unlink(missing_ok=True)

    def usual_seconds(self, job: Job) -> float | None:
        """Return the wall time of the job's latest pass, on any tree."""
        file = self._durations / job.name
        return float(file.read_text()) if file.exists() else None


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
