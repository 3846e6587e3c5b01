"""The pytest plugin of `make test`. It times each file, and starts the longest first, so that the workers finish together."""

import json
import time
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from tests.runner import durations
from tests.runner.jobs import Job, Kind
from tests.tiers import Lane

FOLDER = Path(".pytest_cache/d/test-times")
GUESS_SECONDS = 1.0
"""The assumed time of a file that has none yet, which is about the mean."""


def job_of(file: str) -> Job:
    return Job(file, Kind.TEST, Lane.COMPUTING)


def recorded(root: Path) -> tuple[list[Job], durations.Times]:
    """Return a job for each test file, and the latest times of those that `make test` has run in this checkout."""
    jobs = [job_of(file.relative_to(root).as_posix()) for file in (root / "tests").rglob("test_*.py")]
    files = (root / FOLDER / job.name for job in jobs)
    return jobs, {file.name: json.loads(file.read_text()) for file in files if file.exists()}


class FileTimes:
    """A worker runs one file after another. A session's fixtures count for the first file that needs them."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._began_at = self._cpu_before = 0.0

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        times = durations.read(self._root)[Kind.TEST]
        seconds = {path: durations.seconds_of(times, self._job(path)) for path in {item.path for item in items}}
        items.sort(key=lambda item: -(GUESS_SECONDS if seconds[item.path] is None else seconds[item.path]))

    def pytest_collection_finish(self) -> None:
        (self._root / FOLDER).mkdir(parents=True, exist_ok=True)
        self._began_at, self._cpu_before = time.monotonic(), _cpu_seconds()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item, nextitem: pytest.Item | None):
        result = yield
        if nextitem is None or nextitem.path != item.path:
            now, cpu = time.monotonic(), _cpu_seconds()
            times = {"wall_seconds": round(now - self._began_at, 1), "cpu_seconds": round(max(cpu - self._cpu_before, 0.0), 1)}
            (self._root / FOLDER / self._job(item.path).name).write_text(json.dumps(times))
            self._began_at, self._cpu_before = now, cpu
        return result

    def _job(self, path: Path) -> Job:
        return job_of(path.relative_to(self._root).as_posix())


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(FileTimes(config.rootpath))


def _cpu_seconds() -> float:
    """Return the CPU time of this process and its descendants. That of an ended process counts for its parent."""
    own, seconds = psutil.Process(), 0.0
    for process in (own, *own.children(recursive=True)):
        with suppress(psutil.Error):
            times = process.cpu_times()
            seconds += times.user + times.system + times.children_user + times.children_system
    return seconds
