"""`dsd launch` runs each real agent on the gateway of `dsd up`, although the user's own settings name another server."""

import json
import os
import sys
from pathlib import Path

import pytest
import pytest_asyncio

from dsd_core.local_state.home_files import LOCK_FILE, LauncherState, Setup
from dsd_core.network.joining.join_code import JoinCode
from dsd_core.system.file_lock import lock_file
from dsd_launcher.home import Home
from tests.faults.clients.isolated_gateway import API_KEY, scripted_gateway
from tests.faults.clients.scripted_model import CONTEXT_TOKENS, answer
from tests.faults.clients.test_coding_agents import (  # noqa: F401 (fixtures)
    ANSWER,
    CODEX_CONFIG,
    OPENCODE_OFFLINE,
    QUESTION,
    claude,
    codex,
    opencode,
    project,
)
from tests.releases import ROOT

pytestmark = [pytest.mark.usefixtures("project"), pytest.mark.faults("agents")]

ELSEWHERE = "http://127.0.0.1:9"
CLOUDS = {f"CLAUDE_CODE_USE_{name}": "1" for name in ("ANTHROPIC_AWS", "MANTLE", "ANTHROPIC_GOOGLE_CLOUD", "GATEWAY")}
CLAUDE_VARIABLES = {
    "ANTHROPIC_BASE_URL": ELSEWHERE,
    "ANTHROPIC_AUTH_TOKEN": "other",
    "HTTP_PROXY": ELSEWHERE,
    "no_proxy": "nas",
}
OTHER_PROVIDER = {"npm": "@ai-sdk/openai-compatible", "options": {"baseURL": ELSEWHERE}, "models": {"other": {}}}
USERS_FILES = {
    ".claude/settings.json": json.dumps({"env": CLAUDE_VARIABLES | CLOUDS, "model": "fable"}),
    ".codex/config.toml": CODEX_CONFIG.format(model="other", url=ELSEWHERE).replace("dsd", "other"),
    ".codex/cloud.config.toml": 'model_provider = "other"',
    "project/opencode.json": json.dumps(
        {
            "$schema": "schema.json",
            "model": "other/other",
            "provider": {"other": OTHER_PROVIDER},
            "enabled_providers": ["other"],
        }
    ),
}
"""The agents run in a network namespace with only the gateway, so one that follows these gets no answer."""


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def gateway(smollm2, quiet, tmp_path_factory):
    async with scripted_gateway([answer(QUESTION, ANSWER)], tmp_path_factory.mktemp("model")) as running:
        yield running


@pytest.mark.parametrize("agent", ["claude", "codex", "opencode"])
async def test_a_launched_agent_gets_the_address_key_model_and_context(agent, request, gateway, tmp_path: Path) -> None:
    for name, text in USERS_FILES.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    home = Home(tmp_path / "dsd")
    home.publish(LauncherState(url=gateway.url))
    home.save_setup(Setup((JoinCode.generate().encode(),), options={"api-key": API_KEY}))
    env = {"PATH": f"{request.getfixturevalue(agent).parent}:{os.environ['PATH']}", "PYTHONPATH": str(ROOT), **OPENCODE_OFFLINE}
    env |= CLOUDS | {"OPENAI_BASE_URL": ELSEWHERE}

    async def launch(*arguments: str) -> str:
        command = sys.executable, "-m", "dsd_launcher", "launch", f"--data-dir={home.directory}", agent, *arguments
        with (home.directory / LOCK_FILE).open("wb") as lock:
            lock_file(lock.fileno())
            return await gateway.namespace.run(*command, home=tmp_path, cwd=tmp_path / "project", env=env)

    if agent == "claude":
        result = json.loads(await launch("-p", '--settings={"verbose": false}', "--output-format", "json", QUESTION))
        assert (result["result"], result["modelUsage"][gateway.model]["contextWindow"]) == (ANSWER, CONTEXT_TOKENS)
    elif agent == "codex":
        assert (await launch("exec", "--profile=cloud", "-c", "hide_agent_reasoning=true", QUESTION)).strip() == ANSWER
        [log] = (tmp_path / ".codex/sessions").rglob("*.jsonl")
        assert f'"model_context_window":{CONTEXT_TOKENS * 95 // 100}' in log.read_text()  # Codex keeps the rest free.
        log.write_text(log.read_text().replace('"dsd"', '"other"'))  # as if the session had begun with that provider
        for index in (tmp_path / ".codex").glob("*.sqlite*"):
            index.unlink()
        with pytest.raises(AssertionError, match="Cannot change this thread's model provider"):
            await launch("exec", "resume", log.stem[-36:], QUESTION)
    else:
        assert ANSWER in await launch("run", QUESTION)
        assert f'"context": {CONTEXT_TOKENS}' in await launch("models", "--verbose")
        assert "other" not in await launch("models")
    assert {status for _, status in gateway.statuses()} == {200}
    assert {name: (tmp_path / name).read_text() for name in USERS_FILES} == USERS_FILES
