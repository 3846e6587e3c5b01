"""The first command of docs/PYTHON.md installs a working SDK without PyTorch."""

import asyncio
import os
import re
import shlex
import subprocess
import sys
import tomllib

import pytest

from dsd_client.cli.emulation.local_swarm import LocalSwarm
from dsd_core.system.install_command import TORCH_REQUIREMENTS
from tests.faults.clients.installation import uv
from tests.releases import QUESTION, ROOT

PROGRAM = """
import importlib.util, sys
from dsd_client import SyncClient, __file__ as installed

assert installed.startswith(sys.prefix)
assert not importlib.util.find_spec("torch") and not importlib.util.find_spec("transformers")
with SyncClient(sys.argv[1]) as client:
    print(client.embed("Bees make honey.").shape, client.generate(sys.argv[2], max_tokens=40, temperature=0).text)
"""


@pytest.fixture
def python(tmp_path):
    command = re.search(r"^```\w*\n(.+)\n```", (ROOT / "docs/PYTHON.md").read_text(), re.MULTILINE)[1]
    files = ["pyproject.toml", "without-torch.txt", "README.md", "LICENSE", *ROOT.glob("dsd_*")]
    subprocess.run(["cp", "-R", *files, tmp_path], cwd=ROOT, check=True)  # The build leaves files behind.
    subprocess.run([uv(), "venv", "--quiet", "--python", sys.executable, tmp_path / "app"], check=True)
    subprocess.run(shlex.split(command), cwd=tmp_path, env=os.environ | {"VIRTUAL_ENV": str(tmp_path / "app")}, check=True)
    return tmp_path / "app/bin/python"


async def test_the_documented_command_installs_an_sdk_that_generates_and_embeds(python):
    async with LocalSwarm("dsd-embedded:F32", ["0:8"], threads=1) as swarm:
        command = [python, "-I", "-c", PROGRAM, swarm.joins[0], QUESTION]
        printed = await asyncio.to_thread(subprocess.check_output, command, text=True, timeout=200)
    assert printed.startswith("(384,)")
    assert "19" in printed


def test_a_plain_install_still_has_pytorch():
    assert set(TORCH_REQUIREMENTS) <= set(tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"])
