"""`dsd launch` reads a real gateway, warns of a short context, and refuses clearly. tests/faults/clients runs the agents."""

import asyncio
import json

import pytest

from dsd_client import Client
from dsd_core.errors import ModelNotFound, NoPeers, Refused, UsageError
from dsd_launcher.agents import launch
from dsd_launcher.agents.settings import AGENTS, OPENCODE_VARIABLE, Endpoint
from dsd_launcher.home import Home
from tests.client.gateway.conftest import served

KEY = "key-of-the-gateway"


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Return the command and the environment with which an agent would start."""
    started = []
    monkeypatch.setattr(launch.shutil, "which", lambda name: name)
    monkeypatch.setattr(launch, "_become", lambda *given: started.append(given))
    monkeypatch.setenv("DSD_API_KEY", KEY)

    async def run(agent, url, model=None):
        await asyncio.to_thread(launch.launch, Home(tmp_path / "new"), agent, ["--mine"], url, model)
        return started.pop()

    return run


async def test_a_short_context_gets_a_warning_and_the_key_is_on_no_command_line(start, one_stage, target, capsys):
    async with Client(one_stage.addresses, str(target), "none") as client, served(client, api_key=KEY) as gateway:
        for agent in AGENTS:
            command, _ = await start(agent, f"{gateway.url}/v1/")
            assert (command[0], command[-1]) == (agent, "--mine")
            assert KEY not in str(command)
            warning = capsys.readouterr().err
            assert f"{await client.context_length():,} tokens is too short for {agent}" in warning
            factor = -(-AGENTS[agent].min_context // client.target.shape.max_positions)
            assert f"lengthen it with `dsd use MODEL --yarn {factor}`" in warning
        with pytest.raises(ModelNotFound):
            await start("codex", gateway.url, "unknown")


@pytest.mark.parametrize(("key", "error"), [("another", Refused), (KEY, NoPeers)])
async def test_no_agent_starts_with_a_wrong_key_or_before_the_swarm_serves(start, key, error):
    async with served(None, api_key=key) as gateway:
        with pytest.raises(error) as refusal:
            await start("claude", gateway.url)
    assert KEY not in str(refusal.value)


def test_a_missing_agent_gets_its_install_command(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(UsageError, match="npm install -g @openai/codex"):
        launch.launch(Home(tmp_path), "codex", [], None, None)


@pytest.mark.parametrize(("takes_images", "inputs"), [(False, ["text", "pdf"]), (True, ["text", "image", "pdf"])])
def test_opencode_is_told_that_every_model_takes_pdfs(tmp_path, takes_images, inputs):
    endpoint = Endpoint("http://127.0.0.1:4180", KEY, "model", 65_536, takes_images, 65_536)
    config = json.loads(AGENTS["opencode"].settings(endpoint, tmp_path)[1][OPENCODE_VARIABLE])
    assert config["provider"]["dsd"]["models"]["model"]["modalities"]["input"] == inputs


def test_opencode_keeps_the_permissions_in_the_users_own_variable(tmp_path, monkeypatch):
    endpoint = Endpoint("http://127.0.0.1:4180", KEY, "model", 65_536, False, 65_536)
    monkeypatch.setenv(OPENCODE_VARIABLE, json.dumps({"permission": {"bash": "ask"}, "model": "another"}))
    config = json.loads(AGENTS["opencode"].settings(endpoint, tmp_path)[1][OPENCODE_VARIABLE])
    assert (config["permission"], config["model"]) == ({"bash": "ask"}, "dsd/model")
    for unreadable in ("{ // a comment", "[]"):
        monkeypatch.setenv(OPENCODE_VARIABLE, unreadable)
        with pytest.raises(UsageError, match="not a plain JSON object"):
            AGENTS["opencode"].settings(endpoint, tmp_path)
