"""What each group needs of its machine. The runner names what is missing before it starts, and the tests then skip."""

import ctypes.util
import os
import shutil
from collections import defaultdict
from collections.abc import Iterable

NAMESPACES = "root ip nft sysctl"
NEEDS = {
    "commands": "curl",
    "load": "root",
    "gguf": "micromamba npm cc c++ libvulkan1 qemu-aarch64",
    "cuda": "c++ clang++-19",
    "depth": "cc",
    "nat": f"{NAMESPACES} cc miniupnpd",
    "clients": "root npm uv",
    "agents": "root npm tmux",
    "differential": "micromamba unshare",
    "web": "chromium nginx caddy",
    "benchmarks": f"{NAMESPACES} cc bwrap",
    "install": f"{NAMESPACES} curl npm uv pwsh c++ micromamba libvulkan1 buildah debootstrap",
    "windows": f"{NAMESPACES} micromamba wine x86_64-w64-mingw32-gcc",
    "home": f"{NAMESPACES} chromium nginx",
    "weights": f"{NAMESPACES} chromium",
    "images": "chromium",
    "week": NAMESPACES,
}
RELEASE_NEEDS = f"{NAMESPACES} curl c++ uv pwsh"
"""The release list needs less than its groups do."""
DEBIAN_PACKAGES = {
    "ip": "iproute2", "nft": "nftables", "sysctl": "procps", "cc": "gcc", "c++": "g++", "miniupnpd": "miniupnpd-nftables",
    "nginx": "nginx-light", "bwrap": "bubblewrap", "unshare": "util-linux", "qemu-aarch64": "qemu-user",
    "clang++-19": "clang-19", "wine": "wine wine64", "x86_64-w64-mingw32-gcc": "gcc-mingw-w64-x86-64-win32",
}  # fmt: skip
"""The packages whose name is not that of their program."""
OTHER_REMEDIES = {
    "root": "run as root",
    "micromamba": "install it from conda-forge",
    "uv": "install conda-forge's uv",
    "pwsh": "install conda-forge's powershell",
}


def missing_tools(groups: Iterable[str]) -> list[str]:
    """Return a line for each tool that these groups need and this machine lacks, with its remedy."""
    users = defaultdict(list)
    for group in groups:
        for tool in NEEDS.get(group, "").split():
            users[tool].append(group)
    return [f"{tool}, for {', '.join(users[tool])}: {_remedy(tool)}" for tool in users if not _is_there(tool)]


def missing_for_release() -> list[str]:
    return [f"{tool}: {_remedy(tool)}" for tool in RELEASE_NEEDS.split() if not _is_there(tool)]


def _is_there(tool: str) -> bool:
    if tool == "root":
        return os.geteuid() == 0
    if tool == "libvulkan1":
        return ctypes.util.find_library("vulkan") is not None
    return shutil.which(tool) is not None


def _remedy(tool: str) -> str:
    return OTHER_REMEDIES.get(tool) or f"apt-get install {DEBIAN_PACKAGES.get(tool, tool)}"
