"""The committed times of the jobs. They order the jobs on a fresh machine, and keep the release list within its budget."""

import json
from collections.abc import Collection, Mapping
from pathlib import Path

from tests.runner.jobs import CORES, Job, Kind

FILE = "tests/runner/durations.json"

Times = dict[str, dict[str, float]]
"""The `wall_seconds` and `cpu_seconds` of each job, by its name. A wall time from an overloaded machine is left out."""


def seconds_of(times: Times, job: Job) -> float | None:
    """Return a job's wall time, or else its CPU time, or None if it was never measured."""
    own = times.get(job.name, {})
    return own.get("wall_seconds", own.get("cpu_seconds"))


def read(root: Path) -> dict[Kind, Times]:
    """Return the times of `make faults`, `make release` and `make test`. Each selects its own cases of a file."""
    file = root / FILE
    stored = json.loads(file.read_text()) if file.exists() else {}
    return {kind: stored.get(kind, {}) for kind in (Kind.FAULTS, Kind.RELEASE, Kind.TEST)}


def update(root: Path, kind: Kind, jobs: Collection[Job], measured: Times) -> None:
    """Store the measured times. The other jobs keep theirs, and the times of jobs that no longer exist are dropped."""
    stored, names = read(root), {job.name for job in jobs}
    stored[kind] = {name: times for name, times in (stored[kind] | measured).items() if name in names}
    (root / FILE).parent.mkdir(exist_ok=True)
    (root / FILE).write_text(json.dumps(stored, indent=1, sort_keys=True) + "\n")


def longest_run_seconds(wall_seconds: Mapping[Job, float]) -> float:
    """Return an upper bound on the time of a run. At worst, the longest job starts last, and runs beside an idle core."""
    alone = [seconds for job, seconds in wall_seconds.items() if job.is_alone]
    *others, longest = sorted(seconds for job, seconds in wall_seconds.items() if not job.is_alone)
    return sum(others) / CORES + longest + sum(alone)
