"""Divides the long tests into jobs, and decides which may run together."""

import hashlib
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

from tests.tiers import Lane, groups_of, lanes_of

CORES = 2
"""The tests' timeouts are chosen for this many computing jobs at a time."""
MAX_COMPUTING = 4
"""Many jobs wait for a part of their time, so more start while the CPU is idle. All of them may then compute at once."""
MAX_SLEEPERS = 4
"""Jobs of the waiting lane take no core, but each holds a swarm in memory."""
SHARDS = {"tests/faults/week/test_week.py": 2}
"""The files that would outlast all others as one job, and the number of jobs that share their tests."""
SLICE_JOBS = 24
"""It is about a twentieth of all, and somewhat more than fit into CI's five minutes."""
GROUPS_NOT_IN_SLICE = ("install", "depth", "cuda")
"""The first downloads in every test, the second needs 30 GB of disk, and the third compiles for minutes."""
GROUPS_WITH_FREED_MEMORY_OVERWRITTEN = ("failover", "load", "nat", "week")
"""They close connections that are in use. The groups that measure a model's memory would see every allocated page touched."""
LARGE_DOWNLOADS = (
    "tests/faults/gguf/test_makers_model.py", "tests/faults/gguf/test_real_families.py",
    "tests/faults/images/test_api_smolvlm.py", "tests/faults/images/test_smolvlm.py",
)  # fmt: skip
"""The files that fetch more from the hub than `make test` does. No slice has them."""


class Kind(StrEnum):
    """The target of make that a run serves. Each has a record of its own, since each runs other cases or builds."""

    FAULTS = "faults"
    NIGHT = "night"
    SLICE = "slice"
    RELEASE = "release"
    TEST = "test"


@dataclass(frozen=True)
class Job:
    """One run of pytest, for those tests of a file that are in one group and one lane."""

    file: str
    group: str
    lane: Lane
    shard: int = 0
    shards: int = 1
    keywords: str = ""
    """An expression for `pytest -k`, with which the release list takes only some tests of a file."""

    @property
    def name(self) -> str:
        """A name that is fit for a file."""
        shard = f".{self.shard + 1}of{self.shards}" if self.shards > 1 else ""
        return f"{self.file.removesuffix('.py').replace('/', '.')}.{self.group}.{self.lane.name.lower()}{shard}"

    @property
    def is_alone(self) -> bool:
        """Wine's server and its network namespace are shared by all that use it."""
        return self.lane is Lane.ALONE or self.group == "windows"

    @property
    def is_sleeper(self) -> bool:
        return self.lane is Lane.WAITING

    def fits_beside(self, running: Collection["Job"], *, is_cpu_idle: bool) -> bool:
        if self.is_alone or any(job.is_alone for job in running):
            return not running
        if self.is_sleeper:
            return sum(job.is_sleeper for job in running) < MAX_SLEEPERS
        if self.group == "depth" and any(job.group == "depth" for job in running):
            return False  # A swarm of full size takes much of the memory and the disk.
        computing = sum(not job.is_sleeper for job in running)
        return computing < (MAX_COMPUTING if is_cpu_idle else CORES)


def find_jobs(root: Path) -> list[Job]:
    """Return all jobs of a checkout. No test is imported for it."""
    other_suites = [settings.parent for settings in (root / "tests").rglob("pytest.ini")]
    jobs = []
    for path in sorted((root / "tests").rglob("test_*.py")):
        if any(path.is_relative_to(suite) for suite in other_suites):
            continue
        file = path.relative_to(root).as_posix()
        for group in sorted(groups_of(path)):
            for lane in lanes_of(path):
                shards = 1 if lane is Lane.ALONE else SHARDS.get(file, 1)
                jobs += [Job(file, group, lane, shard, shards) for shard in range(shards)]
    return jobs


def slice_of(jobs: Sequence[Job], tree: str) -> list[Job]:
    """Return CI's jobs for the hash of a source tree, in their order."""

    def suits_ci(job: Job) -> bool:
        is_long = job.is_sleeper or job.shards > 1
        return not (is_long or job.is_alone or job.group in GROUPS_NOT_IN_SLICE or job.file in LARGE_DOWNLOADS)

    shuffled = sorted(filter(suits_ci, jobs), key=lambda job: hashlib.sha256(f"{tree} {job.name}".encode()).digest())
    return shuffled[:SLICE_JOBS]
