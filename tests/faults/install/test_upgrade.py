"""`dsd upgrade` on one real installation, with the real git, uv and pip. Each test leaves it working for the next."""

import json
import os
import re
import shutil
import signal
import subprocess
import time

import pytest

from dsd_launcher.upgrade.source import BUILD_FILES
from testbed.machines.user import CHECKOUT, user_environment
from testbed.processes import spawn
from tests.faults.install.test_installer import tool
from tests.ports import free_port

GIT = ("git", "-c", "user.name=DSD", "-c", "user.email=dsd@example.org")


class User:
    """A home directory, a repository with this checkout's code, and the user's clone of it."""

    def __init__(self, directory):
        self.home, self.origin, self.clone = (directory / name for name in ("Zoë's home", "origin", "my clone"))
        self.venv, self.dsd = self.home / ".local/lib/dsd/env", self.home / ".local/bin/dsd"
        self.environment = user_environment(self.home) | {"UV_PYTHON_DOWNLOADS": "never"}
        self.environment.setdefault("UV_CACHE_DIR", str(directory / "cache"))
        self.home.mkdir()
        for package in CHECKOUT.glob("dsd_*/"):
            shutil.copytree(package, self.origin / package.name, ignore=shutil.ignore_patterns("__pycache__"))
        for name in BUILD_FILES:
            shutil.copy(CHECKOUT / name, self.origin)
        self.output(*GIT, "init", self.origin)
        self.publish("1.0")
        self.output(*GIT, "clone", self.origin, self.clone)

    def publish(self, version, first_line=""):
        project = (CHECKOUT / "pyproject.toml").read_text()
        (self.origin / "pyproject.toml").write_text(re.sub(r"(?m)^version = .*", f'version = "{version}"', project))
        release = (CHECKOUT / "dsd_core/release.py").read_text()
        (self.origin / "dsd_core/release.py").write_text(re.sub(r"(?m)^RELEASE = .*", f'RELEASE = "{version}"', release))
        (self.origin / "dsd_node/node.py").write_text(f"{first_line}\n{(CHECKOUT / 'dsd_node/node.py').read_text()}")
        self.output(*GIT, "-C", self.origin, "add", ".")
        self.output(*GIT, "-C", self.origin, "commit", "-m", version)

    def run(self, *command, **variables):
        options = {"env": self.environment | variables, "cwd": self.home, "timeout": 600}
        return subprocess.run(command, input="", capture_output=True, text=True, **options)

    def output(self, *command, **variables):
        ended = self.run(*command, **variables)
        assert ended.returncode == 0, ended.stderr
        return ended.stdout

    def refusal(self, *arguments):
        ended = self.run(self.dsd, "upgrade", *arguments)
        assert ended.returncode, ended.stdout
        [line] = ended.stderr.splitlines()
        return line

    def version(self):
        return self.output(self.dsd, "--version").split()[-1]

    def other_packages(self):
        return {path.name for path in self.venv.glob("lib/*/site-packages/*.dist-info") if not path.name.startswith("dsd-")}

    def files(self):
        paths = (path for name in ("bin", "lib") for path in (self.venv / name).rglob("*"))
        return {path: path.stat().st_mtime_ns for path in paths if path.is_file() and path.suffix != ".pyc"}

    def copies(self):
        return list(self.venv.glob(".dsd-upgrade-*"))


@pytest.fixture(scope="module")
def user(tmp_path_factory):
    tool("uv")
    user = User(directory := tmp_path_factory.mktemp("upgrade"))
    user.output("sh", CHECKOUT / "install.sh", "../my clone")
    yield user
    shutil.rmtree(directory)


def test_a_clone_is_pulled_and_the_packages_and_the_gpu_build_stay(user):
    user.output("uv", "pip", "install", "--python", user.venv / "bin/python", "six")
    record = user.home / ".local/share/dsd/llama.cpp/installed.json"
    record.write_text(build := json.dumps({"choice": "auto", "tag": "b1", "backend": "vulkan", "directory": "b1-vulkan-0"}))
    packages = user.other_packages()
    user.publish("1.1")
    shown = user.output(user.dsd, "upgrade", DSD_BACKEND="auto", DSD_RELEASES=f"https://127.0.0.1:{free_port()}")
    assert shown.startswith(f"upgrading DSD 1.0 from {user.clone} ...\nFound ")
    assert shown.endswith("upgraded to DSD 1.1; `dsd up` starts it\n")
    assert (user.version(), user.other_packages(), record.read_text(), user.copies()) == ("1.1", packages, build, [])
    assert user.output(*GIT, "-C", user.clone, "status", "--porcelain") == ""
    record.unlink()


def test_failures_and_interruptions_change_no_file(user):
    version, files = user.version(), user.files()
    user.publish("1.2", "import missing_library")
    for number, left in (signal.SIGINT, 0), (signal.SIGTERM, 0), (signal.SIGKILL, 1):
        with spawn([user.dsd, "upgrade"], stop=None, env=user.environment, start_new_session=True) as upgrade:
            while not any(user.venv.glob(".dsd-upgrade-*/lib/*/site-packages/dsd-1.2.dist-info")):
                assert upgrade.poll() is None
                time.sleep(0.05)
            os.killpg(upgrade.pid, number)
        assert (user.version(), len(user.copies())) == (version, left)
    assert "cannot start the new version: ModuleNotFoundError: No module named 'missing_library'" in user.refusal()
    offline = user.refusal(f"http://me:secret@127.0.0.1:{free_port()}/dsd.git")
    assert ("cannot fetch" in offline, "secret" in offline) == (True, False)
    with spawn([user.venv / "bin/python", "-c", "input()"], stdin=subprocess.PIPE) as program:
        assert f"process {program.pid} is using this installation" in user.refusal()
    assert (user.files(), user.copies()) == (files, [])


def test_a_wheel_is_installed_again_by_pip_or_uv_and_pytorchs_gpu_build_stays(user):
    """PyTorch and transformers are only metadata here."""
    [site], python, wheel = user.venv.glob("lib/*/site-packages"), user.venv / "bin/python", "dsd-1.5-py3-none-any.whl"
    for name, version in ("torch", "2.9.0+cu128"), ("transformers", "5.99"):
        (folder := site / f"{name}-{version}.dist-info").mkdir()
        (folder / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n")
    user.output("uv", "pip", "install", "--python", python, "pip")
    packages = user.other_packages()

    def build(mark):
        user.publish("1.5", mark)
        user.output("uv", "build", "--wheel", "--out-dir", user.home, user.origin)

    build("# first")
    user.output(user.dsd, "upgrade", wheel, UV_OFFLINE="1")
    assert (user.version(), user.other_packages()) == ("1.5", packages)
    user.output(python, "-m", "pip", "install", "--force-reinstall", "--no-deps", "--no-compile", wheel)
    build("# second")
    user.output(user.dsd, "upgrade")
    assert (site / "dsd_node/node.py").read_text().startswith("# second")
    assert (site / "dsd-1.5.dist-info/INSTALLER").read_text().strip() == "pip"
    assert (user.version(), user.other_packages()) == ("1.5", packages)
