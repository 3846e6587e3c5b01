"""Which GPUs a machine has, and which archives of a release suit them."""

import json
import random
import re
import tomllib
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from dsd_core.errors import UsageError
from dsd_engine.llama_cpp.native import release_lock
from dsd_engine.llama_cpp.native.release_lock import LOCK
from dsd_node.llama_setup import hardware, release
from dsd_node.llama_setup.errors import BuildUnusable, DownloadFailed
from dsd_node.llama_setup.hardware import CudaDriver
from dsd_node.llama_setup.release import Asset, Target, choose_archives, locked_assets, parse_assets
from tests.upstream.archives import BUILDS as OFFERED_BUILDS
from tests.upstream.archives import lock_conflicts, missing_builds

BUILDS = (
    "ubuntu-x64.tar.gz", "ubuntu-vulkan-x64.tar.gz", "ubuntu-vulkan-arm64.tar.gz", "macos-arm64.tar.gz", "win-cpu-x64.zip",
    "win-vulkan-x64.zip", "ubuntu-cuda-12.8-x64.tar.gz", "ubuntu-cuda-13.4-x64.tar.gz", "ubuntu-cuda-13.4-arm64.tar.gz",
    "win-cuda-12.4-x64.zip", "win-cuda-13.4-x64.zip", "ubuntu-rocm-10.0-x64.tar.gz", "win-rocm-10.0-x64.zip",
    "ubuntu-arm64.tar.gz",
)  # fmt: skip
NAMES = [f"llama-b1-bin-{build}" for build in BUILDS]
NAMES += [f"cudart-llama-{'b1-' if 'ubuntu' in build else ''}bin-{build}" for build in BUILDS if "cuda" in build]
ASSETS = {name: Asset(name, "", 1, "0" * 64) for name in NAMES}
WINDOWS, LINUX = Target("win", "x64"), Target("ubuntu", "x64")


def chosen(target, backend, cuda=None, assets=ASSETS):
    return [asset.name for asset in choose_archives(assets, "b1", target, backend, cuda)]


@pytest.mark.parametrize(
    ("system", "machine", "backend", "build"),
    [
        ("linux", "x86_64", "cpu", "ubuntu-x64.tar.gz"),
        ("linux", "aarch64", "cpu", "ubuntu-arm64.tar.gz"),
        ("win32", "AMD64", "cpu", "win-cpu-x64.zip"),
        ("linux", "x86_64", "vulkan", "ubuntu-vulkan-x64.tar.gz"),
        ("linux", "aarch64", "vulkan", "ubuntu-vulkan-arm64.tar.gz"),
        ("win32", "AMD64", "vulkan", "win-vulkan-x64.zip"),
        ("linux", "x86_64", "rocm", "ubuntu-rocm-10.0-x64.tar.gz"),
        ("win32", "AMD64", "rocm", "win-rocm-10.0-x64.zip"),
        ("darwin", "arm64", "metal", "macos-arm64.tar.gz"),
        ("darwin", "x86_64", "metal", None),
        ("freebsd14", "amd64", "vulkan", None),
    ],
)
def test_each_platform_gets_its_archive(system, machine, backend, build, monkeypatch):
    monkeypatch.setattr(release, "sys", SimpleNamespace(platform=system))
    monkeypatch.setattr(release.platform, "machine", lambda: machine)
    if build:
        assert chosen(Target.of_this_machine(), backend) == [f"llama-b1-bin-{build}"]
    else:
        with pytest.raises(UsageError, match=f"no suitable build for {system} on {machine}"):
            Target.of_this_machine()


@pytest.mark.parametrize(
    ("driver", "gpus", "on_windows", "on_linux"),
    [
        ((13, 4), [(8, 9)], "13.4", "13.4"),
        ((13, 0), [(7, 5)], "12.4", "12.8"),  # the driver cannot compile the PTX of 13.4
        ((13, 4), [(8, 9), (6, 1)], "12.4", "12.8"),  # Pascal
        ((13, 0), [(12, 0)], "13.4", "12.8"),  # Blackwell
        ((12, 4), [(8, 6)], "12.4", "12.8"),
    ],
)
def test_the_cuda_release_suits_the_driver_and_every_gpu(driver, gpus, on_windows, on_linux):
    cuda = CudaDriver(driver, tuple(gpus))
    windows, linux = f"bin-win-cuda-{on_windows}-x64.zip", f"llama-b1-bin-ubuntu-cuda-{on_linux}-x64.tar.gz"
    assert chosen(WINDOWS, "cuda", cuda) == [f"llama-b1-{windows}", f"cudart-llama-{windows}"]
    assert chosen(LINUX, "cuda", cuda) == [linux, f"cudart-{linux}"]


@pytest.mark.parametrize("gpus", [[(6, 1)], [(7, 5)], [(8, 0)], [(8, 6), (7, 5)]], ids=["Pascal", "Turing", "A100", "mixed"])
def test_a_gpu_with_only_ptx_needs_a_driver_as_new_as_the_build(gpus):
    with pytest.raises(BuildUnusable, match=r"supports CUDA 12\.4, .* needs 12\.8, which came with driver 570$"):
        chosen(LINUX, "cuda", CudaDriver((12, 4), tuple(gpus)))
    with pytest.raises(BuildUnusable, match="driver 550"):
        chosen(WINDOWS, "cuda", CudaDriver((12, 2), tuple(gpus)))
    assert "cuda-12.4" in chosen(WINDOWS, "cuda", CudaDriver((12, 4), tuple(gpus)))[0]
    assert "cuda-12.8" in chosen(LINUX, "cuda", CudaDriver((12, 8), tuple(gpus)))[0]


def test_a_driver_before_550_cannot_read_compressed_kernels_even_for_a_gpu_with_machine_code():
    debian_12 = CudaDriver((12, 2), ((8, 6),))
    with pytest.raises(BuildUnusable, match=r"supports CUDA 12\.2, .* needs 12\.4, which came with driver 550$"):
        chosen(LINUX, "cuda", debian_12)
    assert "cuda-12.4" in chosen(WINDOWS, "cuda", debian_12)[0]


def test_a_build_that_is_missing_unverifiable_or_too_new_is_refused():
    with pytest.raises(BuildUnusable, match=r"supports CUDA 11\.4"):
        chosen(LINUX, "cuda", CudaDriver((11, 4), ((3, 5),)))
    with pytest.raises(BuildUnusable, match="has no llama-b1-bin-ubuntu-metal-x64"):
        chosen(LINUX, "metal")
    listed = {"name": NAMES[1], "browser_download_url": "", "size": 1, "digest": None}
    with pytest.raises(BuildUnusable, match="has no published SHA-256"):
        chosen(LINUX, "vulkan", assets=parse_assets(json.dumps({"assets": [listed]}).encode()))


def test_the_scheduled_check_names_each_build_that_a_release_lacks():
    assert missing_builds(ASSETS, "b1") == []
    gone = "cudart-llama-bin-win-cuda-12.4-x64.zip", "llama-b1-bin-ubuntu-rocm-10.0-x64.tar.gz"
    assert missing_builds({name: asset for name, asset in ASSETS.items() if name not in gone}, "b1") == [
        "llama.cpp b1 has no llama-b1-bin-ubuntu-rocm-*-x64.tar.gz",
        f"llama.cpp b1 has no {gone[0]}",
    ]


def test_the_lock_file_has_every_build_for_a_pc_or_a_mac_but_rocm():
    assets = locked_assets(LOCK.tag)
    for target in (LINUX, Target("win", "x64"), Target("macos", "arm64")):
        for backend, driver in (build for build in OFFERED_BUILDS[target] if build[0] != "rocm"):
            for asset in choose_archives(assets, LOCK.tag, target, backend, driver):
                assert asset.url == f"https://github.com/ggml-org/llama.cpp/releases/download/{LOCK.tag}/{asset.name}"
    assert all(re.fullmatch("[0-9a-f]{64}", asset.sha256) for asset in assets.values())
    assert locked_assets("b1") == {}


def test_the_lock_file_is_shipped_in_the_wheel():
    root = Path(__file__).parents[3]
    patterns = tomllib.loads((root / "pyproject.toml").read_text())["tool"]["setuptools"]["package-data"]["dsd_engine"]
    assert release_lock.PATH in [path for pattern in patterns for path in (root / "dsd_engine").glob(pattern)]


def test_the_scheduled_check_names_a_locked_archive_that_was_published_otherwise():
    assets = locked_assets(LOCK.tag)
    assert lock_conflicts(assets, LOCK.tag) == []
    name = min(assets)
    assets[name] = replace(assets[name], sha256="0" * 64)
    assert lock_conflicts(assets, LOCK.tag) == [f"the published {name} is not the one in the lock file"]


def test_any_reply_is_parsed_or_refused_with_a_typed_error():
    generator = random.Random(0)
    values = [None, 7, "x", [], {}, [3], float("inf"), "sha256:" + "a" * 64]
    for _ in range(500):
        asset = {key: generator.choice(values) for key in ("name", "browser_download_url", "size", "digest")}
        reply = json.dumps(generator.choice([{"assets": [asset]}, {"assets": generator.choice(values)}, asset, 1])).encode()
        with suppress(DownloadFailed):
            for parsed in parse_assets(reply[: generator.choice([None, None, 9])]).values():
                assert parsed.sha256 in ("", "a" * 64)


@pytest.mark.parametrize(
    ("cards", "nvidia_smi", "vendors"),
    [
        ({"0x8086": "0x030000", "0x10de": "0x030200"}, None, ["NVIDIA", "Intel"]),
        ({"0x1002": "0x038000"}, None, ["AMD"]),
        ({"0x8086": "0x020000", "0x1a03": "0x030000"}, None, []),  # a network card, and a server's console
        ({}, "nvidia-smi", ["NVIDIA"]),
    ],
)
def test_linux_gpus_are_found_without_a_driver(cards, nvidia_smi, vendors, tmp_path, monkeypatch):
    for vendor, kind in cards.items():
        (tmp_path / vendor).mkdir()
        (tmp_path / vendor / "vendor").write_text(f"{vendor}\n")
        (tmp_path / vendor / "class").write_text(f"{kind}\n")
    monkeypatch.setattr(hardware, "PCI_DEVICES", tmp_path)
    monkeypatch.setattr(hardware, "sys", SimpleNamespace(platform="linux"))
    monkeypatch.setattr(hardware.shutil, "which", lambda name: nvidia_smi)
    assert hardware.gpu_vendors() == vendors


def test_windows_gpus_are_found_by_their_device_ids(monkeypatch):
    listed = "ROOT\\DISPLAY\\0000\0PCI\\VEN_8086&DEV_A780\\3\0pci\\ven_1002&dev_744c\\6\0\0"

    def size(length, device_class, flags):
        length._obj.value = len(listed)

    def fill(device_class, buffer, length, flags):
        buffer[: len(listed)] = listed

    manager = SimpleNamespace(CM_Get_Device_ID_List_SizeW=size, CM_Get_Device_ID_ListW=fill)
    monkeypatch.setattr(hardware.C, "CDLL", lambda name: manager)
    monkeypatch.setattr(hardware, "sys", SimpleNamespace(platform="win32"))
    monkeypatch.setattr(hardware.shutil, "which", lambda name: None)
    assert hardware.gpu_vendors() == ["AMD", "Intel"]


@pytest.mark.parametrize(("machine", "vendors"), [("arm64", ["Apple"]), ("x86_64", [])])
def test_only_apple_silicon_counts_on_macos(machine, vendors, monkeypatch):
    monkeypatch.setattr(hardware, "sys", SimpleNamespace(platform="darwin"))
    monkeypatch.setattr(hardware.platform, "machine", lambda: machine)
    assert hardware.gpu_vendors() == vendors
