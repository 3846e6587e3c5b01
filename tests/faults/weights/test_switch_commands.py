"""`dsd use` and `dsd models` on two machines that run `dsd up`, on loopback."""

import asyncio
import json
import subprocess
import sys

import pytest

from testbed.machines.homes import printed, up
from tests.engine.weights.gguf.tiny_models import write
from tests.faults.home.machines import LIGHT_INSTALL
from tests.releases import ROOT

SMALL = "dsd-embedded-drafter:F16"


@pytest.fixture(autouse=True)
def light_install(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(LIGHT_INSTALL)
    monkeypatch.setenv("PYTHONPATH", f"{tmp_path}:{ROOT}")
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hf"))
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")


async def dsd(home, *arguments):
    command = [sys.executable, "-m", "dsd_launcher", *arguments, f"--data-dir={home}"]
    return await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=120)


async def test_a_file_that_only_the_founder_has_stays_the_model_after_a_restart(tmp_path, monkeypatch):
    """Only the founder's environment can resolve the name, so the other machine has to get the weights from it."""
    founder, other, model = tmp_path / "founder", tmp_path / "other", "lmstudio:tiny"
    folder = tmp_path / "user" / ".lmstudio" / "models" / "org" / "tiny"
    folder.mkdir(parents=True)
    write("llama", folder / "tiny.gguf", chat=True)
    monkeypatch.setenv("HOME", str(tmp_path / "user"))
    async with up(founder, SMALL) as first:
        code = await printed(first, r" +dsd up --join (\S+@\S+)")
        await printed(first, r"(serving): .*")
        with monkeypatch.context() as elsewhere:
            elsewhere.setenv("HOME", str(tmp_path))
            elsewhere.setenv("HF_HOME", str(tmp_path / "other-hf"))
            async with up(other, "--join", code) as second:
                elsewhere.undo()
                await printed(second, r"(serving): .*")
                refused, mistyped = await dsd(other, "use", model), await dsd(founder, "use", "lmstudio:tini")
                assert (refused.returncode, mistyped.returncode) == (2, 5)
                assert mistyped.stderr.endswith(f"did you mean {model}?\n")
                assert (await dsd(founder, "use", model)).stdout.endswith(f"the swarm serves {model}\n")
                assert await printed(second, r"serving: layers \S+ of (.*)") == model
                current = json.loads((await dsd(other, "models", "--json")).stdout)["models"][0]
                assert (current["name"], current["is_current"], current["fits"]) == (model, True, True)
        assert await printed(first, r"serving: layers \S+ of (.*)") == model
        await dsd(founder, "pause")
        await dsd(founder, "resume")
        assert await printed(first, r"serving: layers \S+ of (.*)") == model
    async with up(founder) as again:
        assert await printed(again, r"serving: layers \S+ of (.*)") == model
