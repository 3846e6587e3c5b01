"""The README's first steps as they are printed: the installer, `dsd up` on two PCs of a LAN, and calls to real SmolLM2."""

import json
import os
import re
import shutil
import subprocess

import pytest
from huggingface_hub import constants

from testbed.machines import user
from tests.documents.test_documents import HTTP_CALL, blocks
from tests.faults.home.machines import lan
from tests.faults.nat.programs import ROOT, SECONDS

__all__ = ["lan"]

README = (ROOT / "README.md").read_text("utf-8")


def break_git(tmp_path, monkeypatch):
    git = tmp_path / "broken/git"
    git.parent.mkdir()
    git.write_text("#!/bin/sh\nexit 127\n")
    git.chmod(0o755)
    monkeypatch.setenv("PATH", str(git.parent), prepend=os.pathsep)


@pytest.fixture
def installed(tmp_path, monkeypatch):
    """The folder with the commands of a real install. Its source is this checkout, so that uncommitted changes count."""
    if missing := [tool for tool in ("uv", "curl", "pwsh") if not shutil.which(tool)]:
        pytest.skip(f"{' and '.join(missing)} not found")
    assert blocks("README.md", "sh") == ["sh install.sh\n"]
    assert "`powershell -ExecutionPolicy Bypass -File install.ps1`" in README
    home = tmp_path / "installed"
    home.mkdir()
    break_git(tmp_path, monkeypatch)
    user.install(home)
    yield home / ".local/bin"
    shutil.rmtree(home)


def new_pc(lan, name, programs):
    """Return a PC without any setting of DSD. Its LAN does not reach the hub, so it finds the model in the tests' cache."""
    pc = lan.machine(name)
    pc.program = [programs / "dsd"]
    kept = {name: value for name, value in user.user_environment(pc.directory).items() if not name.startswith(("DSD_", "HF_"))}
    own = {"DSD_NAME": name, "BROWSER": pc.environment["BROWSER"], "HF_HUB_OFFLINE": "1", "no_proxy": "127.0.0.1"}
    pc.environment = kept | own | {"HF_HOME": constants.HF_HOME}
    return pc


def test_two_pcs_answer_with_smollm2_after_the_readmes_first_commands(smollm2, lan, installed):
    founding, joining = blocks("README.md", "console")[0].splitlines()
    [(place, call)] = HTTP_CALL.findall(README)
    assert place == "choices[0].message.content"
    first, second = (new_pc(lan, name, installed) for name in ("first", "second"))

    founder = first.up(*founding.removeprefix("first$ dsd up ").split())
    member = second.up(*joining.removeprefix("second$ dsd up ").replace("CODE", founder.code).split())
    for up in (founder, member):
        up.wait_for("^serving: .*(?i:smollm2)")
        up.wait_for("^ready: ")
        up.wait_for("^page: http://127.0.0.1:4180$")
    assert first.peers() == ["first", "second"]

    for pc in (first, second):
        assert len(pc.opened_pages) == 1
        with pc.start("bash", "-c", call, stdout=subprocess.PIPE) as curl:
            response = json.loads(curl.communicate(timeout=SECONDS)[0])
        print(f"{pc.directory.name}: {response}")
        assert "smollm2" in response["model"].lower()
        assert "Paris" in response["choices"][0]["message"]["content"]

    [python] = re.findall(r"`~/(\S+/python)`", README)
    [program] = blocks("README.md", "python")
    with second.start(installed.parents[1] / python, "-c", program, stdout=subprocess.PIPE) as asking:
        assert "Paris" in asking.communicate(timeout=SECONDS)[0]
    assert asking.returncode == 0

    [script] = (block for block in blocks("docs/INSTALL.md", "powershell") if "Invoke-RestMethod" in block)
    with second.start("pwsh", "-NoProfile", "-Command", script, stdout=subprocess.PIPE) as shell:
        assert "Paris" in shell.communicate(timeout=SECONDS)[0]
