"""This release as it reaches users: by the previous release's own `dsd upgrade`, from a git URL, and as a wheel."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest
from huggingface_hub import constants

from dsd_core.release import RELEASE
from dsd_launcher.upgrade.source import BUILD_FILES
from testbed.machines.user import CHECKOUT, user_environment
from tests.end_to_end.test_demo import compared
from tests.faults.home.machines import lan
from tests.faults.install.test_first_steps import new_pc
from tests.faults.install.test_installer import tool
from tests.faults.install.test_upgrade import GIT
from tests.faults.nat.programs import SECONDS
from tests.releases import RELEASES, released

__all__ = ["lan", "released"]

QUESTION = "What is the capital of France?"


@pytest.fixture
def home(tmp_path):
    tool("uv")
    (home := tmp_path / "user").mkdir()
    yield home
    shutil.rmtree(home)


def run(home, *command):
    """Run a command as that user, outside any checkout, and return its output."""
    environment = user_environment(home) | {"HF_HOME": constants.HF_HOME, "COLUMNS": "120"}
    ended = subprocess.run(command, input="", capture_output=True, text=True, env=environment, cwd=home, timeout=600)
    assert ended.returncode == 0, ended
    return ended.stdout


def commit(repository):
    for words in (["init"], ["add", "--all"], ["commit", "--message", "A release"]):
        subprocess.run([*GIT, *words], cwd=repository, check=True, capture_output=True)


def publish_this_release(repository):
    """Commit this checkout's product in place of the repository's, so that uncommitted changes count."""
    repository.mkdir(exist_ok=True)
    for package in repository.glob("dsd_*/"):
        shutil.rmtree(package)
    for package in CHECKOUT.glob("dsd_*/"):
        shutil.copytree(package, repository / package.name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in BUILD_FILES:
        shutil.copy(CHECKOUT / name, repository)
    commit(repository)


def output(pc, *words, stdin=""):
    done = pc.dsd(*words, stdin=stdin)
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr


def machines(pc):
    return {peer["name"]: peer["layers"] for peer in json.loads(pc.dsd("status", "--json").stdout)["peers"]}


@pytest.mark.parametrize("released", RELEASES[-1:], indirect=True)
def test_the_previous_releases_upgrade_keeps_its_swarm_invitations_and_chats(smollm2, released, home, lan):
    origin, clone, programs = home / "origin", home / "clone", home / ".local/bin"
    shutil.copytree(released, origin, ignore=shutil.ignore_patterns("dsd.egg-info"))
    commit(origin)
    run(home, *GIT, "clone", origin, clone)
    run(home, "sh", clone / "install.sh")
    assert RELEASE not in run(home, programs / "dsd", "--version")
    pcs = first, second = [new_pc(lan, name, programs) for name in ("first", "second")]
    founder = first.up(smollm2)
    running = [founder, second.up("--join", founder.code)]
    for up in running:
        up.wait_for("^ready: ")
    assert "Paris" in output(second, "chat", stdin=f"{QUESTION}\n")
    codes = {name: json.loads(first.dsd("invite", name, "--json").stdout)["join"] for name in ("ann", "bob")}
    output(first, "revoke", "bob")
    before = machines(first)
    assert sorted(before) == ["first", "second"]
    for pc, up in zip(pcs, running, strict=True):
        output(pc, "down")
        up.process.wait(SECONDS)

    publish_this_release(origin)
    assert f"upgraded to DSD {RELEASE}" in run(home, programs / "dsd", "upgrade")
    [installed] = home.glob(".local/lib/dsd/env/lib/*/site-packages/dsd_client")
    assert sorted(path.name for path in installed.glob("*.py")) == ["__init__.py", "__main__.py"]

    for up in [pc.up() for pc in pcs]:
        up.wait_for("^serving: .*(?i:smollm2)")
        up.wait_for("^ready: ")
    assert machines(first) == machines(second) == before
    assert all(name in output(first, "invitations") for name in codes)
    guest = new_pc(lan, "guest", programs)
    guest.program = [programs / "dsd-client"]
    assert "Paris" in output(guest, "chat", "--join", codes["ann"], stdin=f"{QUESTION}\n")
    assert "revoked the invitation of bob" in guest.dsd("generate", "--join", codes["bob"], QUESTION).stderr
    output(second, "chat", "--resume", stdin="And of Italy?\n/save chat.json\n")
    messages = json.loads(Path(second.directory, "chat.json").read_text())["messages"]
    assert [message["content"] for message in messages if message["role"] == "user"] == [QUESTION, "And of Italy?"]
    earlier, later = (message["content"] for message in messages if message["role"] == "assistant")
    assert "Paris" in earlier
    assert "Rome" in later


def assert_demo_runs(home, client):
    shown = run(home, client, "demo", "--delay", "1")
    assert "SmolLM2: " in shown
    assert len(compared(shown)) == 2


def test_the_demo_runs_after_an_install_from_a_git_url(smollm2, home):
    publish_this_release(home / "origin")
    run(home, "sh", CHECKOUT / "install.sh", f"git+{(home / 'origin').as_uri()}")
    shutil.rmtree(home / "origin")
    assert_demo_runs(home, home / ".local/bin/dsd-client")


def test_the_demo_runs_from_a_wheel(smollm2, home):
    publish_this_release(home / "origin")
    run(home, "uv", "build", "--wheel", "--out-dir", home, home / "origin")
    shutil.rmtree(home / "origin")
    [wheel] = home.glob("*.whl")
    run(home, "uv", "venv", "env")
    without_torch = "--excludes", CHECKOUT / "without-torch.txt"
    run(home, "uv", "pip", "install", "--python", "env", *without_torch, f"dsd[gguf] @ {wheel.as_uri()}")
    assert_demo_runs(home, home / "env/bin/dsd-client")
