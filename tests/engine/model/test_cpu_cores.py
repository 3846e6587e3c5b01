import struct

import pytest

from dsd_engine.model import cpu_cores
from dsd_engine.model.cgroups import cpu_quota
from dsd_engine.model.cpu_cores import (
    CoreTimes,
    core_times_of,
    default_threads,
    fixed_threads,
    linux_performance_cores,
    uncontended_seconds,
    windows_performance_cores,
)

pytestmark = pytest.mark.quick


def write(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{text}\n")
    return root


def siblings(lists):
    return {f"system/cpu/cpu{core}/topology/thread_siblings_list": text for core, text in enumerate(lists)}


RYZEN = siblings([f"{core % 8},{core % 8 + 8}" for core in range(16)])
ALDER_LAKE = siblings([f"{core & ~1}-{core | 1}" for core in range(12)] + list(range(12, 20))) | {"cpu_core/cpus": "0-11"}
BIG_LITTLE = {f"system/cpu/cpu{core}/cpu_capacity": size for core, size in enumerate([414] * 4 + [870] * 3 + [1024])}


@pytest.mark.parametrize(
    ("files", "usable", "expected"),
    [
        (RYZEN, range(16), 8),
        (RYZEN, [0, 8, 9], 2),
        (ALDER_LAKE, range(20), 6),
        (ALDER_LAKE, range(12, 20), 8),
        (BIG_LITTLE, range(8), 4),
        ({}, range(3), 3),
    ],
)
def test_linux_counts_neither_smt_siblings_nor_efficiency_cores(tmp_path, files, usable, expected):
    assert linux_performance_cores(write(tmp_path, files), set(usable)) == expected


@pytest.mark.parametrize(("classes", "expected"), [([0] * 8, 8), ([1] * 6 + [0] * 8, 6), ([], 0)])
def test_windows_counts_the_cores_of_the_fastest_class(classes, expected):
    records = b"".join(struct.pack("<IIBB38x", 0, 48, 1, efficiency) for efficiency in classes)
    assert windows_performance_cores(records) == expected


@pytest.mark.parametrize(
    ("groups", "files", "expected"),
    [
        ("0::/user/dsd", {"user/cpu.max": "250000 100000", "user/dsd/cpu.max": "max 100000"}, 2.5),
        ("0::/user/dsd", {"user/dsd/cpu.max": "max 100000"}, None),
        ("3:cpu,cpuacct:/a", {"cpu,cpuacct/cpu.cfs_quota_us": 50000, "cpu,cpuacct/cpu.cfs_period_us": 100000}, 0.5),
        ("3:cpu:/", {"cpu/cpu.cfs_quota_us": -1, "cpu/cpu.cfs_period_us": 100000}, None),
    ],
)
def test_the_tightest_cgroup_quota_applies(tmp_path, groups, files, expected):
    assert cpu_quota(write(tmp_path, files | {"self": groups}), tmp_path / "self") == expected


def test_a_quota_lowers_the_default(monkeypatch):
    monkeypatch.setattr(cpu_cores, "cpu_quota", lambda *_: 0.5)
    assert default_threads() == 1


@pytest.mark.parametrize(("value", "expected"), [("77", 77), ("4,2", 4), ("", None), ("0", None), ("many", None)])
def test_omp_num_threads_fixes_the_count(monkeypatch, value, expected):
    monkeypatch.setenv("OMP_NUM_THREADS", value)
    assert fixed_threads() == expected


@pytest.mark.parametrize(
    ("running", "waiting", "expected"),
    [(9, 0, 20), (9, 10, 10), (12, 14, 12), (0, 5, 20), (-90, -90, 20)],
    ids=["idle cores", "a busy program", "a wait that began earlier", "no run was counted", "a new process"],
)
def test_the_time_of_work_leaves_out_its_waits_for_a_core(running, waiting, expected):
    assert uncontended_seconds(20, CoreTimes(100, 100), CoreTimes(100 + running, 100 + waiting)) == expected


def test_a_process_that_is_gone_has_no_core_times():
    assert core_times_of(1 << 30) == CoreTimes()
