"""`dsd-client chat` in a terminal offers to download a draft model, from a hub on loopback."""

import asyncio
import os
import shutil
import subprocess
import sys
from contextlib import closing
from types import SimpleNamespace

import pytest
import pytest_asyncio
from huggingface_hub import constants

from dsd_client.cli.commands.drafter_offer import FILE, offer_drafter, read_answers
from dsd_core.network import private_file
from tests.end_to_end.conftest import SECONDS
from tests.end_to_end.test_chat import Terminal
from tests.engine.weights.gguf.hub import CHECKPOINT, serving
from tests.node.placement.test_newcomers import Nodes, config, stopped

QUESTION = rf"Download {CHECKPOINT} \(recommended by the swarm, at most 6 GB\)\? \[y/N\]: "


@pytest.fixture
def hub(drafter, tmp_path, monkeypatch):
    with serving(shutil.copytree(drafter.directory, tmp_path / "repository"), tmp_path / "home", monkeypatch) as hub:
        for name, value in {"HF_ENDPOINT": constants.ENDPOINT, "HF_HOME": constants.HF_HOME, "HF_HUB_OFFLINE": "0"}.items():
            monkeypatch.setenv(name, value)
        monkeypatch.setenv("HF_HUB_CACHE", constants.HF_HUB_CACHE)
        yield hub


@pytest_asyncio.fixture(loop_scope="session")
async def arguments(target, hub, capsys, tmp_path):
    nodes = Nodes(lambda: capsys.readouterr().out)
    async with stopped(nodes):
        [node] = await nodes.start(config([], model=str(target), layers="0:4", recommend_drafter=CHECKPOINT))
        yield f"--join={node['address']}", f"--model={target}", f"--data-dir={tmp_path / 'client'}", "--max-new-tokens=8"


def chat(arguments, answer=None):
    """Give `answer` to the question, which must come only then. Return what was shown, up to the end of one turn."""
    with closing(Terminal(*arguments)) as terminal:
        if answer is not None:
            assert "hint" not in terminal.read_until(QUESTION)
            terminal.type(answer)
        shown = terminal.read_until("/help for help.*\n> |Download ")
        assert "Download " not in shown
        terminal.type("hello")
        return shown + terminal.read_until("\n> ")


@pytest.mark.faults("commands")
async def test_a_refusal_is_remembered_and_the_hub_is_never_asked(arguments, hub, tmp_path):
    assert "--drafter auto downloads it" in await asyncio.to_thread(chat, arguments, "n")
    assert CHECKPOINT not in await asyncio.to_thread(chat, arguments)
    assert (read_answers(tmp_path / "client"), hub.lookups, hub.requests) == ({CHECKPOINT: False}, [], [])


@pytest.mark.faults("commands")
async def test_a_consent_outlasts_an_outage_but_does_not_reach_a_pipe(arguments, hub):
    hub.status = 404
    assert f"Continuing without {CHECKPOINT}: " in await asyncio.to_thread(chat, arguments, "y")

    hub.status, hub.lookups = None, []
    command = sys.executable, "-m", "dsd_client", "chat", *arguments
    piped = await asyncio.to_thread(
        subprocess.run, command, input="hello\n", capture_output=True, text=True, timeout=SECONDS, env=os.environ
    )
    assert (piped.returncode, "Download" in piped.stdout + piped.stderr, hub.lookups, hub.requests) == (0, False, [], [])

    assert f"Drafting with {CHECKPOINT}" in await asyncio.to_thread(chat, arguments)
    assert "model.safetensors 0" in hub.requests


@pytest.mark.parametrize("content", [b"", b"[]", b'{"version": 2, "answers": {"a/b": true}}', b'{"version": 1, "answers": 5}'])
def test_a_damaged_or_later_file_gives_no_consent(content, tmp_path):
    private_file.replace(tmp_path / "client" / FILE, content)
    assert read_answers(tmp_path / "client") == {}


def test_a_drafter_that_is_too_large_to_download_is_not_offered(tmp_path):
    notes = []
    loop = SimpleNamespace(run=lambda name: name)
    offer_drafter(loop, SimpleNamespace(missing_drafter=lambda: "google/gemma-4-E2B-it"), tmp_path, notes.append)
    assert (notes, read_answers(tmp_path)) == ([], {})
