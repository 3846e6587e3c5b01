"""install.sh and install.ps1 with the real uv, on a small stand-in project. test_light.py installs the real one.

Nothing here downloads uv, Python or PyTorch.
"""

import os
import shutil
import signal
import subprocess
import sys
import time

import pytest

from testbed.machines.user import CHECKOUT, user_environment
from testbed.processes import spawn
from tests.ports import free_port

PROJECT = """
[build-system]
requires = ["setuptools>=77"]
build-backend = "setuptools.build_meta"
[project]
name = "dsd"
version = "1"
# No such versions exist, so an installer that does not leave them out fails.
dependencies = ["psutil", "torch==0.0.0.1", "transformers==0.0.0.1"]
optional-dependencies = {gguf = [], upnp = []}
scripts = {dsd = "dsd_node.node:main", dsd-node = "dsd_node.node:main", dsd-client = "dsd_node.node:main"}
[tool.setuptools]
packages = ["dsd_node", "dsd_client.swarm"]
"""
PROGRAM = """
import os, sys
def main():
    print({release!r}, *sys.argv[1:], flush=True)
    if "start" in sys.argv:
        sys.stdin.read()
    return int(os.environ.get("EXIT_CODE", 0))
"""


def tool(name):
    return shutil.which(name) or pytest.skip(f"{name} is not installed")


class User:
    """A home directory, a checkout, and one of the two installers."""

    def __init__(self, script, directory, cache):
        self.is_sh = script == "install.sh"
        self.command = [*(["sh"] if self.is_sh else [tool("pwsh"), "-NoProfile", "-File"]), CHECKOUT / script]
        self.home, self.checkout, self.shims = (directory / name for name in ("Zoë's home", "my checkout", "shims"))
        for path in (self.home, self.shims, self.checkout / "dsd_node", self.checkout / "dsd_client/swarm"):
            path.mkdir(parents=True)
        self.root = self.home / (".local/lib/dsd" if self.is_sh else "AppData/Programs/dsd")
        self.environment = user_environment(self.home) | {
            "LOCALAPPDATA": str(self.home / "AppData"),
            "UV_CACHE_DIR": str(cache),
            "UV_PYTHON_DOWNLOADS": "never",
            "POWERSHELL_TELEMETRY_OPTOUT": "1",
            "POWERSHELL_UPDATECHECK": "Off",
        }
        self.environment["PATH"] = f"{self.shims}:{self.environment['PATH']}"
        for name in ("constraints.txt", "README.md", "LICENSE", "dsd_client/swarm/client.py"):
            (self.checkout / name).touch()
        (self.checkout / "pyproject.toml").write_text(PROJECT)
        self.write("first")

    def write(self, release, extra=""):
        (self.checkout / "dsd_node/node.py").write_text(PROGRAM.format(release=release) + extra)

    def shim(self, name, script):
        (self.shims / name).write_text(f"#!/bin/sh\n{script}\n")
        (self.shims / name).chmod(0o755)

    def arguments(self, *flags, source=None):
        flags = flags if self.is_sh else [f"-{flag.title().replace('-', '')}" for flag in flags]
        return [*self.command, *flags, source or self.checkout]

    def install(self, *flags, source=None, **environment):
        options = {"env": self.environment | environment, "stdin": subprocess.DEVNULL, "timeout": 120}
        return subprocess.run(self.arguments(*flags, source=source), capture_output=True, text=True, **options)

    def release(self):
        """Return the release that all three commands report."""
        programs = [self.home / ".local/bin" / name for name in ("dsd", "dsd-node", "dsd-client")]
        [release] = {subprocess.check_output([program], env=self.environment) for program in programs}
        return release.decode().strip()

    def assert_refused(self, ended, cause):
        assert ended.returncode == 1, ended
        [line] = ended.stderr.splitlines()
        assert cause in line
        assert self.release() == "first"
        assert {path.name for path in self.root.iterdir()} <= {"env", "lock"}


@pytest.fixture(scope="module")
def cache(tmp_path_factory):
    return tmp_path_factory.mktemp("uv")


@pytest.fixture(params=["install.sh", "install.ps1"])
def user(request, tmp_path, cache):
    tool("uv")
    return User(request.param, tmp_path, cache)


@pytest.fixture
def upgrading(user):
    """A user who has installed the first release, and has checked out the second."""
    ended = user.install()
    assert ended.returncode == 0, ended
    user.write("second")
    return user


def test_a_second_run_upgrades_and_a_failed_setup_does_not_fail_it(upgrading):
    assert upgrading.release() == "first"
    files = sorted(upgrading.checkout.rglob("*"))
    ended = upgrading.install("--yes", EXIT_CODE="3")
    assert (ended.returncode, ended.stderr) == (0, "")
    assert "second setup --yes\nDSD is installed and runs on the CPU" in ended.stdout
    assert upgrading.release() == "second"
    assert sorted(upgrading.checkout.rglob("*")) == files
    assert {path.name for path in upgrading.root.iterdir()} <= {"env", "lock"}


def test_the_installer_has_its_source_recorded_even_if_that_was_a_relative_path(user, monkeypatch):
    (user.checkout / "dsd_launcher/upgrade").mkdir(parents=True)
    record = "import os, sys; open(os.environ['RECORD'], 'w').write(os.path.realpath(sys.argv[1]))"
    (user.checkout / "dsd_launcher/upgrade/source.py").write_text(record)
    (user.checkout / "pyproject.toml").write_text(PROJECT.replace('"dsd_node", ', '"dsd_node", "dsd_launcher.upgrade", '))
    monkeypatch.chdir(user.checkout.parent)
    ended = user.install(source=user.checkout.name, RECORD=str(user.home / "record"))
    assert (ended.returncode, ended.stderr) == (0, "")
    assert (user.home / "record").read_text() == str(user.checkout.resolve())


def test_a_git_url_installs_and_a_new_terminal_finds_the_commands(user):
    for words in (["init"], ["add", "."], ["-c", "user.name=DSD", "-c", "user.email=dsd@example.org", "commit", "-m", "First"]):
        subprocess.run(["git", *words], cwd=user.checkout, check=True, capture_output=True)
    user.write("uncommitted")
    ended = user.install(source=f"git+{user.checkout.as_uri()}", PATH=os.environ["PATH"], SHELL="/bin/bash")
    assert ended.returncode == 0, ended
    assert user.release() == "first"
    assert "in a new terminal" in ended.stdout
    if user.is_sh:
        assert ".local/bin" in (user.home / ".bashrc").read_text()
    else:  # uv can set PowerShell's PATH only on Windows.
        assert ".local/bin to PATH" in ended.stdout


def test_no_network_a_missing_repository_and_a_broken_release_keep_the_install(upgrading):
    nowhere = f"http://127.0.0.1:{free_port()}"
    offline = upgrading.install(UV_DEFAULT_INDEX=f"{nowhere}/simple", UV_HTTP_RETRIES="0")
    upgrading.assert_refused(offline, "Connection refused")
    upgrading.assert_refused(upgrading.install(source=f"{nowhere}/dsd.git"), "cannot clone the repository")
    upgrading.assert_refused(upgrading.install(UV_PYTHON="3.99"), "cannot set up Python")
    upgrading.write("second", "import missing_library")
    upgrading.assert_refused(upgrading.install(), "No module named 'missing_library'")


def test_a_full_disk_keeps_the_install(user):
    user.root.mkdir(parents=True)
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=12m", "tmpfs", user.root]).returncode:
        pytest.skip("mounting a small file system needs root")
    try:
        assert user.install().returncode == 0
        user.write("second", f"# {'x' * (shutil.disk_usage(user.root).free * 2 // 3)}")  # It fits once, but not twice.
        user.assert_refused(user.install(), "No space left")
        user.write("second")
        filler = user.root / "env/filler"
        filler.write_bytes(bytes(shutil.disk_usage(user.root).free))
        user.assert_refused(user.install(), "No space left")
    finally:
        subprocess.run(["umount", user.root], check=True)


def test_an_upgrade_is_refused_while_a_node_runs(upgrading):
    command = [upgrading.home / ".local/bin/dsd-node", "start"]
    with spawn(command, stop=None, env=upgrading.environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as node:
        node.stdout.readline()
        upgrading.assert_refused(upgrading.install(), f"DSD is running (process {node.pid})")
        assert node.poll() is None
    assert upgrading.install().returncode == 0
    assert upgrading.release() == "second"


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL], ids=["ctrl-c", "power cut"])
def test_an_interrupted_upgrade_is_undone_and_excludes_a_second_installer(upgrading, number):
    reached = upgrading.shims / "reached"
    upgrading.shim("uv", f'if [ "$1" = pip ]; then touch "{reached}"; exec sleep 60; fi; exec "{tool("uv")}" "$@"')
    options = {"env": upgrading.environment, "stdin": subprocess.DEVNULL, "start_new_session": True}
    with spawn(upgrading.arguments(), stop=None, **options) as installer:
        while not reached.exists() and installer.poll() is None:
            time.sleep(0.05)
        second = upgrading.install()
        os.killpg(installer.pid, number)
    assert (second.returncode, "another installer" in second.stderr) == (1, True)
    if number == signal.SIGKILL:  # The next run restores the install, even if it then fails.
        assert upgrading.install(UV_PYTHON="3.99").returncode == 1
    assert upgrading.release() == "first"


def test_torch_is_installed_on_request_and_kept_by_an_upgrade(upgrading):
    # This uv only reports its arguments, since the real one would download PyTorch.
    upgrading.shim("uv", f'if [ "$1" = pip ]; then echo "$*"; exit 1; fi; exec "{tool("uv")}" "$@"')

    def options(*flags, **environment):
        line = upgrading.install(*flags, **environment).stderr
        return "--overrides" in line, line.partition("--torch-backend ")[2].partition(" ")[0]

    assert options("--torch") == (False, "auto")
    (upgrading.root / "env/bin/torchrun").touch()
    assert options(UV_TORCH_BACKEND="cpu") == (False, "cpu")
    assert options("--no-torch") == (True, "")


def test_the_documented_commands_uninstall(upgrading):
    section = (CHECKOUT / "docs/INSTALL.md").read_text("utf-8").partition("## Uninstall")[2]
    language, shell = ("sh", ["sh", "-ec"]) if upgrading.is_sh else ("powershell", ["pwsh", "-NoProfile", "-Command"])
    script = section.partition(f"```{language}\n")[2].partition("```")[0].replace(".exe", "")
    subprocess.run([*shell, script], env=upgrading.environment, check=True)
    assert not upgrading.root.exists()
    assert list((upgrading.home / ".local/bin").iterdir()) == []


def test_powershell_uses_the_real_path_of_uvs_python_even_if_its_junction_fails(tmp_path, cache):
    user = User("install.ps1", tmp_path, cache)
    del user.environment["UV_PYTHON"]
    failing = "echo 'error: untrusted mount point (os error 448)' >&2; exit 2"
    user.shim("uv", f'if [ "$1" = python ]; then {failing}; fi; echo "$*" >>"{tmp_path}/calls"; exec "{tool("uv")}" "$@"')
    assert user.install().stderr == "error: cannot set up Python: untrusted mount point (os error 448)\n"
    pythons = [user.root / f"python/cpython-{version}-windows/bin/python3" for version in ("3.13", "3.13.9", "3.13.10")]
    for python in pythons:
        python.parent.mkdir(parents=True)
        python.symlink_to(os.path.realpath(sys.executable))
    ended = user.install()
    assert ended.returncode == 0, ended
    assert f"--python {pythons[-1]}\n" in (tmp_path / "calls").read_text()
    assert user.release() == "first"


@pytest.fixture
def posix_user(tmp_path, cache):
    return User("install.sh", tmp_path, cache)


def test_a_missing_uv_is_installed(posix_user):
    user = posix_user
    for name in ("sh", "uname", "dirname", "cat", "rm", "mv", "mkdir", "cp", "ln", "awk", "grep", "realpath"):
        (user.shims / name).symlink_to(tool(name))
    user.shim("curl", "echo 'curl: (6) Could not resolve host' >&2; exit 6")
    assert user.install(PATH=str(user.shims)).stderr == "error: cannot install uv: curl: (6) Could not resolve host\n"
    user.shim("curl", f"""echo 'ln -s "{tool("uv")}" "$UV_INSTALL_DIR/uv"'""")
    ended = user.install(PATH=str(user.shims))
    assert ended.returncode == 0, ended
    assert user.release() == "first"


@pytest.mark.parametrize(
    ("version", "flags", "processor", "cause"),
    [
        ("12.7.6", [], "arm64", "DSD needs macOS 13.3 or newer, and this Mac has 12.7.6"),
        ("13.2.1", [], "arm64", "DSD needs macOS 13.3"),
        ("13.3", ["--torch"], "arm64", "--no-torch leaves out, needs macOS 14.0"),
        ("26.0", ["--torch"], "x86_64", "this Python is for Intel"),
        ("13.3", [], "arm64", "cannot install DSD: accepted"),
    ],
)
def test_a_mac_that_is_too_old_or_has_an_intel_python_is_told_so(posix_user, version, flags, processor, cause):
    posix_user.shim("uname", "echo Darwin")
    posix_user.shim("sw_vers", f"echo {version}")
    posix_user.shim("interpreter", f"echo {processor}")
    create = f'for venv do :; done; mkdir -p "$venv/bin"; cp "{posix_user.shims}/interpreter" "$venv/bin/python"'
    posix_user.shim("uv", f'if [ "$1" = pip ]; then echo accepted; exit 1; fi; {create}')
    [line] = posix_user.install(*flags).stderr.splitlines()
    assert cause in line


def test_an_unknown_platform_and_another_program_named_dsd_are_refused(posix_user):
    other = posix_user.home / ".local/bin/dsd"
    other.parent.mkdir(parents=True)
    other.write_text("another program")
    assert "is another program" in posix_user.install().stderr
    assert other.read_text() == "another program"
    posix_user.shim("uname", "echo Plan9")
    assert "does not support Plan9" in posix_user.install().stderr
