"""Available memory, as reported by the operating system, cgroups and CUDA."""

import mmap
import sys
from pathlib import Path

import numpy as np
import pytest
import torch

from dsd_engine.model import host_memory

CPU = torch.device("cpu")


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A machine with 1000 KiB available and no container."""
    (tmp_path / "meminfo").write_text("MemTotal:  4000 kB\nMemAvailable:  1000 kB\n")
    monkeypatch.setattr(host_memory, "MEMINFO", tmp_path / "meminfo")
    monkeypatch.setattr(host_memory, "CGROUP", tmp_path)
    monkeypatch.setattr(host_memory, "OWN_GROUPS", tmp_path / "cgroup")
    return tmp_path


def test_a_node_leaves_some_available_memory_to_other_programs(machine: Path) -> None:
    available = host_memory.available_bytes(CPU)
    assert available / 2 < host_memory.usable_bytes(CPU) < available


def put_in_container(group: Path, limit: str) -> None:
    group.mkdir(parents=True, exist_ok=True)
    (group / "memory.max").write_text(limit)
    (group / "memory.current").write_text("3000\n")
    (group / "memory.stat").write_text("anon 1000\nfile 2000\n")


def test_available_memory_is_read_from_meminfo(machine: Path) -> None:
    assert host_memory.available_bytes(CPU) == 1000 * 1024


def test_a_containers_page_cache_counts_as_available(machine: Path) -> None:
    put_in_container(machine, "5000\n")
    assert host_memory.available_bytes(CPU) == 5000 - 3000 + 2000


def test_a_container_without_a_limit_gets_the_hosts_available_memory(machine: Path) -> None:
    put_in_container(machine, "max\n")
    assert host_memory.available_bytes(CPU) == 1000 * 1024


def test_the_tightest_limit_of_a_systemd_unit_and_its_slices_applies(machine: Path) -> None:
    (machine / "cgroup").write_text("0::/user.slice/app.slice/dsd-node.service\n")
    put_in_container(machine / "user.slice", "9000\n")
    put_in_container(machine / "user.slice/app.slice/dsd-node.service", "max\n")
    assert host_memory.available_bytes(CPU) == 9000 - 3000 + 2000
    put_in_container(machine / "user.slice/app.slice/dsd-node.service", "5000\n")
    assert host_memory.available_bytes(CPU) == 5000 - 3000 + 2000
    (machine / "user.slice/app.slice/dsd-node.service/memory.high").write_text("4000\n")
    assert host_memory.available_bytes(CPU) == 4000 - 3000 + 2000


@pytest.mark.parametrize("listed", ["0::/docker/elsewhere\n", "0::/../../elsewhere\n", "0::/\n", ""])
def test_the_limit_is_found_if_a_container_sees_its_cgroup_as_the_root(machine: Path, listed: str) -> None:
    (machine / "cgroup").write_text(listed)
    put_in_container(machine, "5000\n")
    assert host_memory.available_bytes(CPU) == 5000 - 3000 + 2000


def test_a_containers_tmpfs_does_not_count_as_available(machine: Path) -> None:
    put_in_container(machine, "5000\n")
    (machine / "memory.stat").write_text("anon 1000\nfile 2000\nshmem 1500\n")
    assert host_memory.available_bytes(CPU) == 5000 - 3000 + 500


def test_a_cgroup_v1_limit_applies(machine: Path) -> None:
    (machine / "cgroup").write_text("5:cpu:/a\n4:memory:/a/b\n0::/\n")
    group = machine / "memory/a"
    group.mkdir(parents=True)
    (group / "memory.limit_in_bytes").write_text("5000\n")
    (group / "memory.usage_in_bytes").write_text("3000\n")
    (group / "memory.stat").write_text("cache 9000\ntotal_active_file 300\ntotal_inactive_file 700\n")
    assert host_memory.available_bytes(CPU) == 5000 - 3000 + 1000


def test_available_memory_is_none_if_the_system_does_not_report_it(machine: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (machine / "meminfo").write_text("MemTotal:  4000 kB\n")
    assert host_memory.available_bytes(CPU) is None
    (machine / "meminfo").unlink()
    monkeypatch.setitem(sys.modules, "psutil", None)
    assert host_memory.available_bytes(CPU) is None


def test_psutil_is_used_without_proc(machine: Path) -> None:
    psutil = pytest.importorskip("psutil")
    (machine / "meminfo").unlink()
    available, said = host_memory.available_bytes(CPU), psutil.virtual_memory()
    assert available is not None
    assert abs(available - said.available) < said.total / 4


def test_available_gpu_memory_includes_torchs_unused_reservation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda device: (100, 1000))
    monkeypatch.setattr(torch.cuda, "memory_reserved", lambda device: 50)
    monkeypatch.setattr(torch.cuda, "memory_allocated", lambda device: 20)
    assert host_memory.available_bytes(torch.device("cuda")) == 130


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere a block goes back as a whole")
def test_release_pages_frees_only_whole_pages_within_the_range() -> None:
    page = mmap.PAGESIZE
    block = np.frombuffer(host_memory.private_block(4 * page), np.uint8)
    block[:] = 1
    host_memory.release_pages(block.ctypes.data + 10, 3 * page)
    assert block.reshape(4, page).all(1).tolist() == [True, False, False, True]
