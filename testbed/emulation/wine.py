"""A Windows Python with DSD's light install, run under Wine. It is set up once, in pytest's cache, and takes about 1 GB.

It is a virtual environment in a folder with a space and non-ASCII letters, like an install in a user's profile.
"""

import asyncio
import hashlib
import json
import os
import shutil
import subprocess
import sys
import tomllib
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from packaging.requirements import Requirement

from dsd_core.cli.child_process import SUPERVISED_VARIABLE
from dsd_core.errors import DsdError, UsageError
from dsd_core.system.tasks import cancel_all
from dsd_engine.weights.retention.lease import Lease
from testbed.processes import spawn_async

ROOT = Path(__file__).parents[2]
CACHE = ROOT / ".pytest_cache" / "d" / "wine"
PYTHON_VERSION = "3.12"
"""The last version whose `time.monotonic` ticks only every 15.6 ms on Windows."""
WINDOWS = {"platform_system": "Windows", "sys_platform": "win32", "os_name": "nt", "platform_machine": "AMD64"}
START_SECONDS = 300.0
IDLE_SECONDS = 20
"""How long Wine's background processes stay after its last program."""
COMPILER = "x86_64-w64-mingw32-gcc"
RANDOM_BYTES_DLL = """
char SystemFunction036(void *, int);
int ProcessPrng(void *bytes, long long count) { return SystemFunction036(bytes, count); }
"""
"""The source of a stand-in for bcryptprimitives.dll, which all Rust wheels need and Wine 8 lacks."""


@dataclass(frozen=True)
class Wine:
    directory: Path

    @property
    def venv(self) -> Path:
        return self.directory / "Zoë 测试"

    @property
    def python(self) -> list[str]:
        """The command that starts the Windows Python. It imports DSD from this checkout. Its output cannot be a file."""
        return ["wine", str(self.venv / "Scripts" / "python.exe")]

    @property
    def environment(self) -> dict[str, str]:
        for_linux = ("PYTHON", "PYTEST", "DSD_LLAMA_LIBRARY", "CONDA_PREFIX", "XDG_")
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(for_linux)}
        return inherited | {
            "WINEPREFIX": str(self.directory / "prefix"),
            "WINEDEBUG": "-all",
            # Nothing may open a dialog, and numpy needs functions that Wine's own C runtime lacks.
            # llama.cpp gets the OpenMP runtime that its wheel ships, as on Windows. Wine's own is slower.
            "WINEDLLOVERRIDES": "mscoree,mshtml=;winedbg.exe,winemenubuilder.exe=d;ucrtbase,vcomp140=n,b",
            "LC_ALL": "C.UTF-8",  # for file names; the Windows code page stays 1252
            "PYTHONPATH": windows_path(ROOT),
            "HF_HUB_DISABLE_SYMLINKS": "1",  # Wine reports success without creating them.
            "HF_HUB_ETAG_TIMEOUT": "300",  # A huge inherited value would overflow a Windows socket's timeout.
        }

    def start(self) -> None:
        """Start Wine's background processes, which would otherwise keep the pipes of its first program open."""
        (self.directory / "prefix").mkdir(exist_ok=True)
        self._control("wineserver", f"-p{IDLE_SECONDS}")
        self._control("wine", "winecfg", "-v", "win10")

    def stop(self) -> None:
        """End the programs and background processes of this installation."""
        self._control("wineserver", "-k")
        self._control("wineserver", "-w")

    def _control(self, *command: str) -> None:
        nothing = subprocess.DEVNULL
        subprocess.run(command, env=self.environment, stdin=nothing, stdout=nothing, stderr=nothing)


@asynccontextmanager
async def running(command: Sequence[str], environment: Mapping[str, str] | None) -> AsyncIterator[Any]:
    """Run a Linux or Windows DSD command with --json, and yield its `ready` event. Raises DsdError if it ends before."""
    # Signals do not cross into Wine, but a supervised child stops when its input closes.
    supervised = {**(environment or os.environ), SUPERVISED_VARIABLE: "1"}
    pipe = subprocess.PIPE
    async with spawn_async(*command, stop=None, env=supervised, stdin=pipe, stdout=pipe, stderr=pipe) as process:
        assert process.stdout and process.stderr  # noqa: PT018
        log = asyncio.create_task(process.stderr.read())
        try:
            async with asyncio.timeout(START_SECONDS):
                while (line := await process.stdout.readline()) and json.loads(line)["event"] != "ready":
                    pass
                if not line:
                    raise DsdError(f"{' '.join(command)} did not start: {(await log).decode(errors='replace')}")
            yield json.loads(line)
        finally:
            await cancel_all([log])


@asynccontextmanager
async def running_node(
    python: Sequence[str], environment: Mapping[str, str] | None, model: str, *options: str
) -> AsyncIterator[str]:
    """Run a node on loopback, and yield its join token."""
    start = ["-m", "dsd_node", "start", "--model", model, "--listen", "127.0.0.1:0", "--no-lan", "--no-port-mapping", "--json"]
    async with running([*python, *start, *options], environment) as ready:
        yield ready["join"]


def windows_path(path: Path) -> str:
    """Return the path under which Wine's programs see a file of this machine."""
    return "Z:" + str(path.absolute()).replace("/", "\\")


def install() -> Wine:
    """Return the Windows Python, and set it up unless it is cached. Raises UsageError if a tool is missing or fails."""
    if missing := [tool for tool in ("wine", COMPILER, "micromamba") if shutil.which(tool) is None]:
        raise UsageError(f"{missing[0]} is missing; install micromamba, wine, wine64 and gcc-mingw-w64-x86-64-win32")
    requirements = _requirements()
    key = "\n".join([PYTHON_VERSION, *requirements, (ROOT / "constraints.txt").read_text("utf-8")])
    wine = Wine(CACHE / hashlib.sha256(key.encode()).hexdigest()[:12])
    finished = wine.directory / ".installed"
    lease = Lease.take(CACHE.with_suffix(".lock"), alone=True)
    try:
        if not finished.exists():
            shutil.rmtree(CACHE, ignore_errors=True)
            wine.directory.mkdir(parents=True)
            _set_up(wine, requirements)
            finished.touch()
    finally:
        lease.close()
    wine.start()
    return wine


def _requirements() -> list[str]:
    """Return what the installer installs on Windows, and pytest."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    listed = map(Requirement, [*project["dependencies"], *project["optional-dependencies"]["gguf"]])
    wanted = [each for each in listed if each.marker is None or each.marker.evaluate(WINDOWS)]
    light = [f"{each.name}{each.specifier}" for each in wanted if each.name not in ("torch", "transformers")]
    return [*light, "pytest", "colorama"]  # pip evaluates indirect requirements for this machine, and so misses colorama.


def _set_up(wine: Wine, requirements: Sequence[str]) -> None:
    base, source = wine.directory / "python", wine.directory / "random_bytes.c"
    conda = ["micromamba", "create", "--yes", "--prefix", str(base), "--platform", "win-64", "--channel", "conda-forge"]
    _run([*conda, f"python={PYTHON_VERSION}"])
    (base / "DLLs" / "_wmi.pyd").unlink()  # Wine's WMI crashes the platform module.
    wine.start()
    dll = wine.directory / "prefix" / "drive_c" / "windows" / "system32" / "bcryptprimitives.dll"
    if not dll.exists():
        source.write_text(RANDOM_BYTES_DLL, "utf-8")
        _run([COMPILER, "-shared", source, "-o", dll])
    _run(["wine", base / "python.exe", "-m", "venv", "--without-pip", windows_path(wine.venv)], wine.environment)
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-compile", "--constraint", str(ROOT / "constraints.txt")]
    platform = ["--platform", "win_amd64", "--python-version", PYTHON_VERSION, "--only-binary=:all:"]
    _run([*pip, *platform, "--target", wine.venv / "Lib" / "site-packages", *requirements])


def _run(command: Sequence[str | Path], environment: dict[str, str] | None = None) -> None:
    done = subprocess.run(command, env=environment, input="", capture_output=True, text=True, errors="replace")
    if done.returncode:
        lines = done.stderr.strip().splitlines() or ["it printed nothing"]
        raise UsageError(f"{command[0]} cannot set up the Windows Python: {lines[-1]}")
