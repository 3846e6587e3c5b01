"""Builds and runs the Dockerfile's image with buildah, which needs no daemon, no registry and no mounts of overlays."""

import resource
import shutil
import ssl
import subprocess
import sys
from pathlib import Path

import pytest

from testbed.machines.user import CHECKOUT
from tests.faults.builds import built_once

DEBOOTSTRAP = ("debootstrap", "--variant=minbase", "--include=python3-venv,ca-certificates", "bookworm")
CERTIFICATES = "etc/ssl/certs/ca-certificates.crt"
LIMITS = {"nofile": resource.RLIMIT_NOFILE, "nproc": resource.RLIMIT_NPROC}
MAX_LIMIT = 16_384
"""buildah asks for limits of a million by default, which a sandbox may refuse."""


class Buildah:
    """The images and containers in one directory."""

    def __init__(self, directory: Path):
        if missing := [tool for tool in ("buildah", "debootstrap") if not shutil.which(tool)]:
            pytest.skip(f"{' and '.join(missing)} not found")
        self._directory = directory
        self._program = ["buildah", "--storage-driver=vfs", f"--root={directory}/images", f"--runroot={directory}/run"]

    def build(self) -> str:
        """Build this checkout's Dockerfile, and return a container of the image."""
        index = self._torch_index()
        arguments = f"--build-arg=BASE={self._stand_in_base()}", "--build-arg=TORCH_INDEX=file:///index"
        self._call("build", "--isolation=chroot", *_limits(), *arguments, f"--volume={index}:/index:ro", "--tag=dsd", CHECKOUT)
        return self._call("from", "--pull-never", *_limits(), "dsd").strip()

    def command(self, container: str, options: list[str], words: list[str]) -> list[str]:
        """Return the command that runs `words` in a container, as the image's user and in the caller's network."""
        return [*self._program, "run", "--isolation=chroot", "--network=host", *options, container, "--", *words]

    def files_of(self, container: str) -> Path:
        return Path(self._call("mount", container).strip())

    def _stand_in_base(self) -> str:
        """Return an image that stands in for python:3.11-slim. It trusts this machine's authorities, as a proxy may need."""
        container = self._call("from", "scratch").strip()
        files = self.files_of(container)
        subprocess.run(["cp", "--archive", f"{built_once('debian', DEBOOTSTRAP, _install_debian)}/.", files], check=True)
        shutil.copy(ssl.get_default_verify_paths().cafile, files / CERTIFICATES)
        self._call("config", f"--env=PIP_CERT=/{CERTIFICATES}", "--env=PATH=/usr/local/bin:/usr/sbin:/usr/bin", container)
        self._call("commit", "--rm", "--disable-compression", container, "base")
        return "localhost/base"

    def _torch_index(self) -> Path:
        """Return a package index in a directory, with the build of torch that `make test` would install here."""
        index = self._directory / "index"
        download = "download", "--quiet", "--no-deps", f"--constraint={CHECKOUT}/constraints.txt", f"--dest={index}/torch"
        subprocess.run([sys.executable, "-m", "pip", *download, "torch"], check=True)
        [wheel] = (index / "torch").iterdir()
        (index / "torch/index.html").write_text(f'<!DOCTYPE html><a href="{wheel.name}">{wheel.name}</a>')
        return index

    def _call(self, *arguments) -> str:
        done = subprocess.run([*self._program, *arguments], stdin=subprocess.DEVNULL, capture_output=True, text=True)
        assert done.returncode == 0, f"{done.stdout}{done.stderr}"
        return done.stdout


def _install_debian(directory: Path) -> None:
    """Python's images have `python` and `pip` in /usr/local, where a virtual environment puts them too."""
    subprocess.run([*DEBOOTSTRAP, directory], check=True, stdout=subprocess.DEVNULL)
    subprocess.run(["chroot", directory, "/usr/bin/python3", "-m", "venv", "/usr/local"], check=True)
    shutil.rmtree(directory / "var/cache/apt/archives")


def _limits() -> list[str]:
    options = []
    for name, kind in LIMITS.items():
        _, hard = resource.getrlimit(kind)
        limit = MAX_LIMIT if hard == resource.RLIM_INFINITY else min(hard, MAX_LIMIT)
        options.append(f"--ulimit={name}={limit}:{limit}")
    return options
