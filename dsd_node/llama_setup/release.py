"""Chooses among the archives of a llama.cpp release. Their names follow its workflows release.yml and release-publish.yml:

llama-TAG-bin-ubuntu-x64.tar.gz             llama-TAG-bin-win-cpu-x64.zip
llama-TAG-bin-ubuntu-vulkan-x64.tar.gz      llama-TAG-bin-win-vulkan-x64.zip        llama-TAG-bin-macos-arm64.tar.gz
llama-TAG-bin-ubuntu-cuda-12.8-x64.tar.gz   with cudart-llama-TAG-bin-ubuntu-cuda-12.8-x64.tar.gz
llama-TAG-bin-win-cuda-12.4-x64.zip         with cudart-llama-bin-win-cuda-12.4-x64.zip
llama-TAG-bin-ubuntu-rocm-10.0-x64.tar.gz   llama-TAG-bin-win-rocm-10.0-x64.zip
"""

import json
import platform
import re
import sys
from collections.abc import Mapping
from dataclasses import dataclass

from dsd_core.errors import UsageError
from dsd_engine.llama_cpp.native.release_lock import LOCK
from dsd_node.llama_setup.errors import BuildUnusable, DownloadFailed, NotPublished
from dsd_node.llama_setup.hardware import CudaDriver, Version

GITHUB_API = "https://api.github.com/repos/ggml-org/llama.cpp/releases/tags"
GITHUB_DOWNLOADS = "https://github.com/ggml-org/llama.cpp/releases/download"
SYSTEMS = {"linux": "ubuntu", "win32": "win", "darwin": "macos"}
PROCESSORS = {"x86_64": "x64", "amd64": "x64", "aarch64": "arm64", "arm64": "arm64"}

TURING, BLACKWELL = (7, 5), (10, 0)
"""Compute capabilities. CUDA 13 dropped the GPUs before Turing, and CUDA 12.8 added Blackwell."""
NATIVE_CAPABILITIES = frozenset({(8, 6), (8, 9), (12, 0), (12, 1)})
"""The GPUs for which the archives have machine code, by ggml-cuda/CMakeLists.txt: GeForce RTX 30, 40 and 50, and DGX Spark."""
FIRST_COMPRESSED, FIRST_DECOMPRESSING = (12, 8), (12, 4)
"""The CUDA release from which ggml compresses its kernels, and the one that a driver must support to read them."""
FIRST_DRIVERS = {(12, 4): 550, (12, 8): 570}
"""The first driver series that supports a CUDA release."""


@dataclass(frozen=True, slots=True)
class Asset:
    """A file of a release, of `size` bytes. `sha256` is in hexadecimal, or empty if none was published."""

    name: str
    url: str
    size: int
    sha256: str


@dataclass(frozen=True, slots=True)
class Target:
    """An operating system and a processor, as the archives' names spell them."""

    system: str
    processor: str

    @classmethod
    def of_this_machine(cls) -> "Target":
        """Detect the platform. Raises UsageError if llama.cpp publishes no suitable build for this platform."""
        system, processor = SYSTEMS.get(sys.platform), PROCESSORS.get(platform.machine().lower())
        if system is None or processor is None or (system, processor) == ("macos", "x64"):
            advice = "build it yourself, and set DSD_LLAMA_LIBRARY to its library"
            raise UsageError(f"llama.cpp publishes no suitable build for {sys.platform} on {platform.machine()}", advice)
        return cls(system, processor)

    @property
    def has_rocm(self) -> bool:
        return self.processor == "x64"


def locked_assets(tag: str) -> dict[str, Asset]:
    """Return the archives of a release that the lock file has, by name. Their downloads need no request to GitHub's API."""
    archives = LOCK.archives if tag == LOCK.tag else {}
    return {name: Asset(name, f"{GITHUB_DOWNLOADS}/{tag}/{name}", **archive) for name, archive in archives.items()}


def parse_assets(reply: bytes) -> dict[str, Asset]:
    """Parse a release as GitHub's API describes it, and return its files by name. Raises DownloadFailed."""
    assets = {}
    try:
        for listed in json.loads(reply)["assets"]:
            digest = re.fullmatch("sha256:([0-9a-f]{64})", listed.get("digest") or "")
            asset = Asset(
                str(listed["name"]), str(listed["browser_download_url"]), int(listed["size"]), digest[1] if digest else ""
            )
            assets[asset.name] = asset
    except (ValueError, KeyError, TypeError, AttributeError, OverflowError, RecursionError):
        raise DownloadFailed("the reply is not a list of llama.cpp's archives", "check the proxy and --releases") from None
    return assets


def choose_archives(
    assets: Mapping[str, Asset], tag: str, target: Target, backend: str, cuda: CudaDriver | None
) -> list[Asset]:
    """Return the archives that make up a backend's build. `cuda` is required for that backend. Raises BuildUnusable."""
    start = f"llama-{tag}-bin-{target.system}"
    end = f"{target.processor}.{'zip' if target.system == 'win' else 'tar.gz'}"
    pattern = re.compile(rf"{start}-{backend}-(\d+)\.(\d+)-{re.escape(end)}")
    builds = {(int(found[1]), int(found[2])): name for name in assets if (found := pattern.fullmatch(name))}
    if backend in ("cuda", "rocm") and not builds:
        raise NotPublished(f"llama.cpp {tag} has no {start}-{backend}-*-{end}")
    if backend == "rocm":
        names = [builds[max(builds)]]
    elif backend == "cuda":
        assert cuda is not None
        name = builds[_best_cuda(list(builds), cuda)]
        names = [name, "cudart-" + (name.replace(f"-{tag}", "") if target.system == "win" else name)]
    else:
        # Without a backend in its name, an archive is for Metal on macOS, and for the CPU on Linux.
        is_unnamed = (backend, target.system) in (("metal", "macos"), ("cpu", "ubuntu"))
        names = [f"{start}-{end}" if is_unnamed else f"{start}-{backend}-{end}"]
    for name in names:
        if name not in assets:
            raise NotPublished(f"llama.cpp {tag} has no {name}")
        if not assets[name].sha256:
            raise NotPublished(f"{name} has no published SHA-256")
    return [assets[name] for name in names]


def _best_cuda(versions: list[Version], driver: CudaDriver) -> Version:
    """Return the CUDA release that suits the driver and all of its GPUs."""
    has_old_gpu = any(capability < TURING for capability in driver.capabilities)
    has_new_gpu = any(capability >= BLACKWELL for capability in driver.capabilities)
    possible = [version for version in versions if not (has_old_gpu and version[0] >= 13)]
    if not possible:
        raise BuildUnusable("no CUDA build supports a GPU this old")
    usable = [version for version in possible if _least_driver(version, driver) <= driver.version]
    if not usable:
        needed = _least_driver(min(possible), driver)
        series = f", which came with driver {FIRST_DRIVERS[needed]}" if needed in FIRST_DRIVERS else ""
        supported = f"NVIDIA's driver supports CUDA {driver.version[0]}.{driver.version[1]}"
        raise BuildUnusable(f"{supported}, and the build for this GPU needs {needed[0]}.{needed[1]}{series}")
    return max(usable, key=lambda version: (has_new_gpu and version >= (12, 8), version <= driver.version, version))


def _least_driver(build: Version, driver: CudaDriver) -> Version:
    """Return the CUDA release that the driver must support to run a build on its GPUs."""
    # A driver also runs later minor releases, but cannot compile their PTX, which is all that they have for most GPUs.
    if not NATIVE_CAPABILITIES.issuperset(driver.capabilities):
        return build
    return max((build[0], 0), FIRST_DECOMPRESSING) if build >= FIRST_COMPRESSED else (build[0], 0)
