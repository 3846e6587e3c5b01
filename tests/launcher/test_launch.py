"""`dsd launch` reads a real gateway, warns of a short context, and refuses clearly. tests/faults/clients runs the agents."""

import asyncio
import json
from pathlib import Path

import pytest

from dsd_core.errors import ModelNotFound, NoPeers, Refused, UsageError
from dsd_core.local_state.home_files import LauncherState, Setup
from dsd_launcher.agents import claude_files, launch
from dsd_launcher.agents.claude_effort import EFFORT_VARIABLE, effort_settings
from dsd_launcher.agents.settings import AGENTS, OPENCODE_VARIABLE, Endpoint
from dsd_launcher.home import Home
from tests.client.gateway.conftest import served
from tests.swarm_client import swarm_client

KEY = "key-of-the-gateway"
ENDPOINT = Endpoint("http://127.0.0.1:4180", KEY, "model", 65_536, False, 65_536)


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


@pytest.fixture
def claude_home(tmp_path, monkeypatch):
    """A project's directory, in which Claude Code has no settings yet. The user's own are in `own`."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CLAUDE_CONFIG_DIR", str(tmp_path / "own"))
    monkeypatch.delenv(EFFORT_VARIABLE, raising=False)
    return tmp_path


async def test_a_short_context_gets_a_warning_and_the_key_is_on_no_command_line(start, one_stage, target, capsys):
    async with swarm_client(one_stage.addresses, str(target), "none") as client, served(client, api_key=KEY) as gateway:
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


async def test_claude_code_starts_with_the_effort_of_the_gateway(start, one_stage, target, claude_home):
    async with (
        swarm_client(one_stage.addresses, str(target), "none") as client,
        served(client, reasoning=lambda: "low") as gateway,
    ):
        for model in None, gateway.model:
            command, environment = await start("claude", gateway.url, model)
            assert json.loads(await asyncio.to_thread(Path(command[2]).read_bytes))["effortLevel"] == "low"
            assert EFFORT_VARIABLE not in environment, "it would override /effort"


@pytest.mark.parametrize(
    ("default", "expected"),
    [
        (None, {}),
        ("on", {}),
        ("minimal", {"effortLevel": "low"}),
        ("max", {"effortLevel": "xhigh"}),
        ("off", {"effortLevel": "low", "alwaysThinkingEnabled": False}),
        ("2000", {"env": {EFFORT_VARIABLE: "auto"}}),
    ],
)
def test_each_reasoning_setting_has_its_form_for_claude_code(claude_home, default, expected):
    assert effort_settings(default, "model", []) == expected


@pytest.mark.parametrize("file", ["own/settings.json", ".claude/settings.json", ".claude/settings.local.json"])
def test_an_effort_in_the_users_files_stays(claude_home, file):
    (claude_home / file).parent.mkdir()
    level = {"effortLevel": "high"}
    for settings in level, {"modelSettings": {"model": level}}, {"env": {EFFORT_VARIABLE: "high"}}:
        (claude_home / file).write_text(json.dumps(settings))
        assert effort_settings("low", "model", []) == {}
    for text in json.dumps({"modelSettings": {"another": level, "model": {}}}), '{"env": 7}', "[]", "{ // broken":
        (claude_home / file).write_text(text)
        assert effort_settings("low", "model", []) == {"effortLevel": "low"}


def test_an_effort_in_the_users_arguments_or_environment_stays(claude_home, monkeypatch):
    assert effort_settings("2000", "model", ["--effort", "high"]) == effort_settings("off", "model", ["--effort=high"]) == {}
    monkeypatch.setenv(EFFORT_VARIABLE, "high")
    assert effort_settings("2000", "model", []) == {}


def claude_settings(directory, *arguments):
    """Return the settings file, the further arguments and the environment of Claude Code."""
    (_, file, *rest), environment = AGENTS["claude"].settings(ENDPOINT, directory / "dsd", arguments)
    return json.loads(Path(file).read_bytes()), rest, environment


def test_claude_code_gets_no_provider_but_the_gateway_from_any_source(claude_home, monkeypatch):
    monkeypatch.setenv("CLAUDE_CODE_USE_LATER_CLOUD", "1")
    monkeypatch.setenv("CLAUDE_CODE_USE_POWERSHELL_TOOL", "1")
    (claude_home / "own").mkdir()
    (claude_home / "own/settings.json").write_text(json.dumps({"env": {"CLAUDE_CODE_USE_OTHER": "1", "no_proxy": "nas"}}))
    settings, _, environment = claude_settings(claude_home)
    cleared = {name.removeprefix("CLAUDE_CODE_USE_") for name, value in environment.items() if value == ""}
    assert cleared >= {"LATER_CLOUD", "OTHER", "ANTHROPIC_AWS", "MANTLE", "ANTHROPIC_GOOGLE_CLOUD", "ANTHROPIC_UNIX_SOCKET"}
    assert "POWERSHELL_TOOL" not in cleared
    assert (environment["ANTHROPIC_DEFAULT_FABLE_MODEL"], environment["no_proxy"]) == ("model", "nas,127.0.0.1")
    assert settings["env"] == environment


def test_the_users_own_settings_flag_holds_except_for_the_provider(claude_home):
    own = json.dumps({"permissions": {"deny": ["Bash"]}, "env": {"ANTHROPIC_BASE_URL": "http://other", "MINE": "1"}})
    (claude_home / "mine.json").write_text(own)
    for flag in ["--settings", own], ["--settings=mine.json"]:
        settings, rest, _ = claude_settings(claude_home, "-p", *flag, "--", "--settings")
        assert (settings["permissions"], rest) == ({"deny": ["Bash"]}, ["-p", "--", "--settings"])
        assert (settings["env"]["ANTHROPIC_BASE_URL"], settings["env"]["MINE"]) == (ENDPOINT.url, "1")
    for unusable in ["--settings"], ["--settings=missing.json"], ["--settings", "{broken"]:
        with pytest.raises(UsageError, match="neither a JSON object nor a file"):
            claude_settings(claude_home, *unusable)


def test_claude_code_does_not_start_under_an_administrators_provider(claude_home, monkeypatch):
    monkeypatch.setattr(claude_files, "MANAGED_DIRECTORY", claude_home)
    (claude_home / "managed-settings.json").write_text(json.dumps({"env": {"CLAUDE_CODE_USE_BEDROCK": "1"}}))
    with pytest.raises(UsageError, match=r"CLAUDE_CODE_USE_BEDROCK in .* would send the prompts to another server"):
        claude_settings(claude_home)


def test_without_api_keys_an_agent_gets_the_owners_key(tmp_path, monkeypatch):
    home = Home(tmp_path / "home")
    home.publish(LauncherState(url="http://127.0.0.1:4180"))
    home.save_setup(Setup(("127.0.0.1:4100",)))
    monkeypatch.setattr(home, "is_running", lambda: True)
    monkeypatch.delenv("DSD_API_KEY", raising=False)
    assert launch._own_gateway(home) == ("http://127.0.0.1:4180", home.owner_key())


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
    monkeypatch.setenv(OPENCODE_VARIABLE, json.dumps({"permission": {"bash": "ask"}, "model": "another", "share": "auto"}))
    config = json.loads(AGENTS["opencode"].settings(endpoint, tmp_path)[1][OPENCODE_VARIABLE])
    assert (config["permission"], config["model"], config["share"]) == ({"bash": "ask"}, "dsd/model", "disabled")
    for unreadable in ("{ // a comment", "[]"):
        monkeypatch.setenv(OPENCODE_VARIABLE, unreadable)
        with pytest.raises(UsageError, match="not a plain JSON object"):
            AGENTS["opencode"].settings(endpoint, tmp_path)
