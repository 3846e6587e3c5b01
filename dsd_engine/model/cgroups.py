"""Read Linux cgroup limits on memory and CPU time, as set by containers and by systemd's MemoryMax= and CPUQuota=.

Both cgroup v1 and v2 are supported. A limit also applies to nested groups, so every ancestor up to the root is checked.
"""

from collections.abc import Iterator
from pathlib import Path, PurePosixPath


def bytes_left(root: Path, own_groups: Path) -> int | None:
    """Return the bytes left under this process's tightest cgroup memory limit, or None if there is no limit.

    `root` is the cgroup mount point, and `own_groups` is a file in the format of /proc/self/cgroup.
    """
    left = [form(group) for group in _groups(root, own_groups, "memory") for form in (_left_v2, _left_v1)]
    return min((each for each in left if each is not None), default=None)


def cpu_quota(root: Path, own_groups: Path) -> float | None:
    """Return this process's tightest cgroup CPU limit in cores, or None if there is no limit."""
    quotas = [_quota(group) for group in _groups(root, own_groups, "cpu")]
    return min((quota for quota in quotas if quota is not None), default=None)


def _groups(root: Path, own_groups: Path, controller: str) -> Iterator[Path]:
    """Yield the directories of this process's cgroups and their ancestors. A container may see its own group as the root."""
    try:
        lines = own_groups.read_text().splitlines()
    except OSError:
        lines = []
    yield root
    for line in lines:
        _, controllers, path = line.split(":", 2)
        if not controllers or controller in controllers.split(","):
            mount = root / controllers
            within = PurePosixPath(path).relative_to("/")
            yield from (mount / group for group in (within, *within.parents) if ".." not in group.parts)


def _left_v2(group: Path) -> int | None:
    """Return the bytes left in a v2 cgroup, or None if it is unlimited. Page cache counts as free, except for tmpfs."""
    limits = [limit for name in ("memory.max", "memory.high") if (limit := _number(group / name)) is not None]
    used = _number(group / "memory.current")
    if not limits or used is None:
        return None
    return min(limits) - used + _statistic(group, "file") - _statistic(group, "shmem")


def _left_v1(group: Path) -> int | None:
    limit, used = _number(group / "memory.limit_in_bytes"), _number(group / "memory.usage_in_bytes")
    if limit is None or used is None:
        return None
    return limit - used + _statistic(group, "total_active_file") + _statistic(group, "total_inactive_file")


def _quota(group: Path) -> float | None:
    """Return a group's CPU limit in cores. Without one, v2 says "max" and v1 says -1."""
    try:
        quota, period = map(int, (group / "cpu.max").read_text().split())
    except (OSError, ValueError):
        quota, period = _number(group / "cpu.cfs_quota_us") or 0, _number(group / "cpu.cfs_period_us") or 0
    return quota / period if quota > 0 and period > 0 else None


def _number(path: Path) -> int | None:
    """Read an integer from a cgroup file. Returns None if the file is missing or says "max" (unlimited)."""
    try:
        return int(path.read_text())
    except (OSError, ValueError):
        return None


def _statistic(group: Path, name: str) -> int:
    try:
        statistics = dict(line.split() for line in (group / "memory.stat").read_text().splitlines())
        return int(statistics.get(name, 0))
    except (OSError, ValueError):
        return 0
