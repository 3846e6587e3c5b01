"""Installs third-party clients into environments of their own. A test is skipped if its client cannot be installed."""

import hashlib
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Callable, Sequence
from importlib.metadata import version
from pathlib import Path

import pytest
from filelock import FileLock

TORCH = f"torch=={version('torch').partition('+')[0]}"
"""The project's version of torch. The newest one may be a CUDA build of several gigabytes."""
LOCAL_INFERENCE = ("torch", "sentence-transformers", "accelerate", "faster-whisper")
"""Several gigabytes that an app imports only to run models itself."""
LOOPBACK_ONLY = """
import ipaddress, os, socket, sys

def stay_here(event, given):
    if event == "socket.getaddrinfo" and given[0] not in (None, "", "localhost", "127.0.0.1", b"127.0.0.1", "::1"):
        raise socket.gaierror(socket.EAI_NONAME, "the tests resolve no names")
    if event == "socket.connect" and isinstance(given[1], tuple) and not ipaddress.ip_address(given[1][0]).is_loopback:
        print("it wanted to reach", given[1], file=sys.stderr, flush=True)
        os._exit(3)

sys.addaudithook(stay_here)
"""


def pip_install(packages: Sequence[str], directory: Path, *, reuse_project: bool = False) -> None:
    """Create a virtual environment with `packages`, whose Python exits rather than connect to another machine.

    With `reuse_project`, it imports the project's packages, such as torch, wherever their versions fit.
    """
    subprocess.run([sys.executable, "-m", "venv", directory], check=True)
    [site_packages] = directory.glob("lib/python*/site-packages")
    if reuse_project:
        (site_packages / "project.pth").write_text(sysconfig.get_path("purelib"))
    pip = [directory / "bin" / "python", "-m", "pip"]
    _install([*pip, "install", "--quiet", "--disable-pip-version-check", "--no-compile", *packages], directory)
    (site_packages / "sitecustomize.py").write_text(LOOPBACK_ONLY)


def uv_install(packages: Sequence[str], directory: Path) -> None:
    """Create a virtual environment with `packages`, for a client that runs in a namespace and computes no model itself."""
    (directory / "excluded.txt").write_text("\n".join(LOCAL_INFERENCE))
    _install([uv(), "venv", "--quiet", "--allow-existing", "--no-project", "--python", sys.executable, directory], directory)
    _install([uv(), "pip", "install", "--quiet", "--python", directory, "--excludes", "excluded.txt", *packages], directory)


def uv() -> str:
    return shutil.which("uv") or pytest.skip("uv is not installed")


def pip_download(packages: Sequence[str], directory: Path) -> None:
    """Download the archives of `packages`, without their dependencies, into `directory`."""
    options = ["--quiet", "--disable-pip-version-check", "--no-deps", "--no-binary=llama-cpp-python"]
    _install([sys.executable, "-m", "pip", "download", *options, *packages], directory)


def npm_install(packages: Sequence[str], directory: Path) -> None:
    """Install `packages` into `directory`/node_modules."""
    if shutil.which("npm") is None:
        pytest.skip("there is no npm")
    (directory / "package.json").write_text("{}")
    _install(["npm", "install", "--no-audit", "--no-fund", *packages], directory)


def cached(install: Callable[[Sequence[str], Path], None], packages: Sequence[str], cache: pytest.Cache) -> Path:
    """Return a directory of pytest's cache in which `install` has installed the pinned `packages`, now or in an earlier run."""
    method = getattr(install, "func", install).__name__  # One package is both compiled and unpacked for its templates.
    key = hashlib.sha256(" ".join([sys.version, sys.prefix, method, *packages]).encode()).hexdigest()[:12]
    directory = cache.mkdir("clients") / key
    finished = directory / ".installed"
    with FileLock(directory.with_suffix(".lock")):  # Several workers may need the same packages at once.
        if not finished.exists():
            shutil.rmtree(directory, ignore_errors=True)
            directory.mkdir()
            install(packages, directory)
            finished.write_text("\n".join(packages))
    return directory


def _install(command: list[str | Path], directory: Path) -> None:
    installed = subprocess.run(command, cwd=directory, capture_output=True, text=True)
    if installed.returncode:
        lines = installed.stderr.strip().splitlines() or ["it printed nothing"]
        pytest.skip(f"{command[0]} cannot install the client: {lines[-1]}")
