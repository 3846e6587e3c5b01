"""A Windows PC joins a Linux PC's swarm with `dsd up`, and its owner uses the other commands."""

import shutil
import subprocess

import pytest

from tests.faults.home.machines import MEMORY_GIB, MODEL, lan  # noqa: F401
from tests.faults.nat.programs import SECONDS

# ruff: noqa: F811

QUESTION = "Mia has 3 shells and finds 4 more. How many shells does she have?\n"
THROUGH_A_PIPE = ("bash", "-o", "pipefail", "-c", r'"$@" 2>&1 | sed -u "s/\r$//"', "bash")
"""The Windows Python cannot write to a file of this machine."""


@pytest.fixture
def windows_pc(lan, wine):
    """A machine with a Wine prefix of its own, since Wine's server opens the sockets of all programs in a prefix."""
    pc = lan.machine("windows")
    prefix = pc.directory / "prefix"
    wine.stop()  # The server saves a new prefix's registry late. A copy without it has no network adapters.
    shutil.copytree(wine.environment["WINEPREFIX"], prefix, symlinks=True)
    pc.environment = wine.environment | {"WINEPREFIX": str(prefix), "DSD_MEMORY": MEMORY_GIB, "DSD_NAME": "windows"}
    pc.program = [*THROUGH_A_PIPE, *wine.python, "-m", "dsd_launcher"]
    nothing = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
    for command in (["wineserver", "-p"], ["wine", "net", "start", "schedule"]):
        pc.start(*command, **nothing).wait(SECONDS)
    yield pc
    pc.start("wineserver", "-k", **nothing).wait(SECONDS)
    shutil.rmtree(prefix, ignore_errors=True)


def service(pc, wine, action):
    """Return the first line that `dsd service` prints. Wine's desktop process inherits the pipe, which therefore never ends."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with pc.start(*wine.python, "-m", "dsd_launcher", "service", action, **pipes) as process:
        process.wait(SECONDS)
        return process.stdout.readline()


def test_a_windows_pc_joins_by_the_code_pauses_and_installs_the_task(lan, wine, windows_pc):
    first = lan.machine("linux").up(MODEL)
    second = windows_pc.up(*first.invitations[0], "--no-browser")
    second.wait_for("^ready: ")
    assert "3 + 4 = 7" in windows_pc.dsd("chat", stdin=QUESTION).stdout

    warning, paused = windows_pc.dsd("pause").stdout.splitlines()
    assert warning.startswith("warning: the other machines cannot hold the model")
    assert paused.startswith("paused: ")
    served = second.output.count("serving: ")
    assert windows_pc.dsd("resume").returncode == 0
    second.wait_for("^serving: ", times=served + 1)

    tasks = windows_pc.directory / "prefix" / "drive_c" / "windows" / "system32" / "tasks"
    assert "installed a Windows Task Scheduler task" in service(windows_pc, wine, "install")
    assert len(list(tasks.glob("DSD for *"))) == 1
    assert "removed" in service(windows_pc, wine, "uninstall")
    assert list(tasks.glob("DSD for *")) == []
    second.wait_for("^stopping: ")
