"""Claude Code, Codex CLI and opencode finish tool round trips through two nodes, and each request hits the prefix cache.

The agents, their prompts and their tools are real. The model is not: it is constructed to write the calls (scripted_model.py).
"""

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest
from PIL import Image

from tests.faults.clients.installation import cached, npm_install
from tests.faults.clients.isolated_gateway import (
    API_KEY,
    IsolatedGateway,
    PromptUsage,
    assert_prompts_are_cached,
    scripted_gateway,
)
from tests.faults.clients.published_templates import TRL, published_templates
from tests.faults.clients.scripted_model import CONTEXT_TOKENS, Step, answer, call, call_in_qwen_format

pytestmark = [pytest.mark.usefixtures("smollm2", "quiet"), pytest.mark.faults("agents")]

QUESTION = "When is high tide?"
NOTE = "High tide: 06:42"
"""The text of tides.txt. The model writes ANSWER only after a tool has brought this into its prompt."""
ANSWER = "The water is highest at eighteen minutes to seven."

CODEX_OFFLINE = """
check_for_update_on_startup = false
analytics.enabled = false
feedback.enabled = false
features.apps = false
features.plugins = false
"""
"""These settings only keep Codex from contacting its makers."""
CODEX_CONFIG = f"""{CODEX_OFFLINE}
model = "{{model}}"
model_provider = "dsd"

[model_providers.dsd]
name = "DSD"
base_url = "{{url}}/v1"
env_key = "DSD_API_KEY"
"""
OPENCODE_OFFLINE = {
    "OPENCODE_DISABLE_AUTOUPDATE": "1",
    "OPENCODE_DISABLE_DEFAULT_PLUGINS": "1",
    "OPENCODE_DISABLE_LSP_DOWNLOAD": "1",
    "OPENCODE_DISABLE_MODELS_FETCH": "1",
    "npm_config_offline": "true",  # It installs its plugin library at every first start.
}


@pytest.fixture(scope="module")
def claude(pytestconfig: pytest.Config) -> Path:
    return cached(npm_install, ["@anthropic-ai/claude-code@2.1.358"], pytestconfig.cache) / "node_modules" / ".bin" / "claude"


@pytest.fixture(scope="module")
def codex(pytestconfig: pytest.Config) -> Path:
    return cached(npm_install, ["@openai/codex@0.177.3"], pytestconfig.cache) / "node_modules" / ".bin" / "codex"


@pytest.fixture(scope="module")
def opencode(pytestconfig: pytest.Config) -> Path:
    return cached(npm_install, ["opencode-ai@1.19.5"], pytestconfig.cache) / "node_modules" / ".bin" / "opencode"


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """A git repository in the scratch home `tmp_path`."""
    directory = tmp_path / "project"
    subprocess.run(["git", "init", "--quiet", directory], check=True)
    (directory / "tides.txt").write_text(NOTE + "\n")
    Image.new("RGB", (8, 8), "blue").save(directory / "sea.png")
    return directory


def json_lines(text: str) -> list[dict[str, Any]]:
    return [json.loads(line) for line in text.splitlines()]


async def ask_codex(codex: Path, gateway: IsolatedGateway, project: Path, *options: str) -> tuple[str, list[dict[str, Any]]]:
    """Run one turn. Return the final answer and the records of Codex's session log, which has each request's usage."""
    home = project.parent
    (home / ".codex").mkdir()
    (home / ".codex" / "config.toml").write_text(CODEX_CONFIG.format(model=gateway.model, url=gateway.url))
    command = codex, "exec", *options, QUESTION
    printed = await gateway.namespace.run(*command, home=home, cwd=project, env={"DSD_API_KEY": API_KEY})
    assert gateway.statuses() == {("/v1/responses", 200)}
    [log] = (home / ".codex" / "sessions").rglob("*.jsonl")
    return printed.strip(), [line["payload"] for line in json_lines(log.read_text())]


def of_type(kind: str, records: list[dict[str, Any]]) -> list[dict[str, Any]]:
    return [record for record in records if record.get("type") == kind]


def codex_usages(records: list[dict[str, Any]]) -> list[PromptUsage]:
    usages = [record["info"]["last_token_usage"] for record in of_type("token_count", records)]
    return [PromptUsage(usage["input_tokens"], usage["cached_input_tokens"]) for usage in usages]


async def ask_claude(claude: Path, gateway: IsolatedGateway, project: Path, **more: str) -> tuple[str, list[dict[str, Any]]]:
    """Run one turn with the variables of docs/APPS.md. Return the final answer and the messages of the session's log."""
    home = project.parent
    env = {
        "ANTHROPIC_BASE_URL": gateway.url,
        "ANTHROPIC_AUTH_TOKEN": API_KEY,
        "ANTHROPIC_MODEL": gateway.model,
        **{f"ANTHROPIC_DEFAULT_{tier}_MODEL": gateway.model for tier in ("OPUS", "SONNET", "HAIKU")},
        "CLAUDE_CODE_MAX_CONTEXT_TOKENS": str(CONTEXT_TOKENS),
        "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1",
        **more,
    }
    command = claude, "--print", "--output-format", "json", QUESTION
    printed = await gateway.namespace.run(*command, home=home, cwd=project, env=env)
    assert gateway.statuses() == {("/v1/messages", 200)}
    result = json.loads(printed)
    assert result["modelUsage"][gateway.model]["contextWindow"] == CONTEXT_TOKENS
    [log] = (home / ".claude" / "projects").rglob("*.jsonl")
    return result["result"], [line["message"] for line in json_lines(log.read_text()) if "message" in line]


def claude_blocks(kind: str, messages: list[dict[str, Any]]) -> list[dict[str, Any]]:
    contents = [message["content"] for message in messages if isinstance(message["content"], list)]
    return of_type(kind, [block for content in contents for block in content])


def claude_usages(messages: list[dict[str, Any]]) -> list[PromptUsage]:
    usages = {message["id"]: message["usage"] for message in messages if "usage" in message}.values()
    counts = [(usage["input_tokens"], usage["cache_read_input_tokens"]) for usage in usages]
    return [PromptUsage(uncached + cached, cached) for uncached, cached in counts]


async def test_claude_code_reads_an_image_and_a_file(claude: Path, project: Path, tmp_path: Path) -> None:
    read_image = call(QUESTION, "Read", {"file_path": "sea.png"})
    script = [read_image, call("which cannot be shown", "Bash", {"command": "cat tides.txt"}), answer(NOTE, ANSWER)]
    async with scripted_gateway(script, tmp_path) as gateway:
        final, messages = await ask_claude(claude, gateway, project)
    image, text = claude_blocks("tool_result", messages)
    assert "image" in [part["type"] for part in image["content"]]
    assert NOTE in text["content"]
    assert final == ANSWER
    assert_prompts_are_cached(claude_usages(messages))


async def test_claude_code_works_with_the_template_of_qwen3_8(
    claude: Path, project: Path, tmp_path: Path, pytestconfig: pytest.Config
) -> None:
    """The template refuses Claude Code's default effort and its system messages, of which one follows each result here."""
    template = published_templates(TRL, pytestconfig.cache)["qwen3_8"]
    reply = Step(NOTE, ["I know it.\n</think>\n\n", ANSWER])
    script = [call_in_qwen_format(QUESTION, "Read", "file_path", "tides.txt"), reply]
    async with scripted_gateway(script, tmp_path, template) as gateway:
        final, messages = await ask_claude(claude, gateway, project, CLAUDE_CODE_TOTAL_TOKENS_REMINDER="padded-countdown")
    [result] = claude_blocks("tool_result", messages)
    assert NOTE in result["content"]
    assert [block["thinking"].strip() for block in claude_blocks("thinking", messages)] == ["I need Read.", "I know it."]
    assert final == ANSWER
    assert_prompts_are_cached(claude_usages(messages))


async def test_codex_runs_a_command_and_answers(codex: Path, project: Path, tmp_path: Path) -> None:
    script = [call(QUESTION, "exec_command", {"cmd": "cat tides.txt"}), answer(NOTE, ANSWER)]
    async with scripted_gateway(script, tmp_path) as gateway:
        final, records = await ask_codex(codex, gateway, project)
    [result] = of_type("function_call_output", records)
    assert NOTE in result["output"]
    assert final == ANSWER
    [reasoning] = of_type("reasoning", records)
    assert "I need exec_command." in json.dumps(reasoning)
    first, second = codex_usages(records)
    assert first.cached_tokens == 0
    assert_prompts_are_cached([first, second])


async def test_codex_takes_the_gateway_for_ollama(codex: Path, project: Path, tmp_path: Path) -> None:
    (tmp_path / ".codex").mkdir()
    (tmp_path / ".codex" / "config.toml").write_text(CODEX_OFFLINE)
    script = [call(QUESTION, "exec_command", {"cmd": "cat tides.txt"}), answer(NOTE, ANSWER)]
    async with scripted_gateway(script, tmp_path, api_key=None) as gateway:
        command = codex, "exec", "--oss", "--local-provider", "ollama", "--model", gateway.model, QUESTION
        env = {"CODEX_OSS_BASE_URL": f"{gateway.url}/v1"}
        printed = await gateway.namespace.run(*command, home=tmp_path, cwd=project, env=env)
        assert {("/api/version", 200), ("/v1/responses", 200)} <= gateway.statuses()
    assert printed.strip() == ANSWER


async def test_codex_views_an_image_and_calls_into_a_namespace(codex: Path, project: Path, tmp_path: Path) -> None:
    view_image = call(QUESTION, "view_image", {"path": "sea.png"})
    script = [view_image, call(view_image.pieces[-1], "goals__get_goal", {}), answer("remainingTokens", ANSWER)]
    async with scripted_gateway(script, tmp_path) as gateway:
        final, records = await ask_codex(codex, gateway, project)
    calls = [(record.get("namespace"), record["name"]) for record in of_type("function_call", records)]
    assert calls == [(None, "view_image"), ("goals", "get_goal")]
    image, goal = of_type("function_call_output", records)
    assert [part["type"] for part in image["output"]] == ["input_image"]
    assert json.loads(goal["output"])["goal"] is None
    assert final == ANSWER
    assert_prompts_are_cached(codex_usages(records))


async def test_codex_applies_a_patch_with_a_custom_tool(codex: Path, project: Path, tmp_path: Path) -> None:
    """Codex offers custom tools only to the models that it knows, so the gateway serves under such a name."""
    patch = '*** Begin Patch\n*** Add File: plan.txt\n+Sail at "dawn".\n*** End Patch\n'
    script = [call(QUESTION, "apply_patch", {"input": patch}), answer("Updated the following files", ANSWER)]
    async with scripted_gateway(script, tmp_path, aliases=["gpt-5.5"]) as gateway:
        final, records = await ask_codex(codex, gateway, project, "--model", "gpt-5.5", "--sandbox", "workspace-write")
    assert [record["input"] for record in of_type("custom_tool_call", records)] == [patch]
    assert (project / "plan.txt").read_text() == 'Sail at "dawn".\n'
    assert final == ANSWER
    assert_prompts_are_cached(codex_usages(records))


async def test_codex_runs_code_with_a_tool_from_an_input_item(codex: Path, project: Path, tmp_path: Path) -> None:
    """For its newest models Codex sends no `tools`, but an `additional_tools` item with a custom tool in a namespace."""
    code = 'text(await tools.exec_command({cmd: "cat tides.txt"}));'
    script = [call(QUESTION, "functions__exec", {"input": code}), answer(NOTE, ANSWER)]
    async with scripted_gateway(script, tmp_path, aliases=["gpt-6.3-astra"]) as gateway:
        final, records = await ask_codex(codex, gateway, project, "--model", "gpt-6.3-astra")
    assert [(record["name"], record["input"]) for record in of_type("custom_tool_call", records)] == [("exec", code)]
    assert final == ANSWER
    assert_prompts_are_cached(codex_usages(records))


@pytest.mark.parametrize(
    ("provider", "route"),
    [("@ai-sdk/openai-compatible", "/v1/chat/completions"), ("@ai-sdk/anthropic", "/v1/messages")],
    ids=["chat", "messages"],
)
async def test_opencode_reads_a_file(opencode: Path, project: Path, tmp_path: Path, provider: str, route: str) -> None:
    """opencode also requests a title, and both requests allow 32,000 new tokens."""
    script = [call(QUESTION, "read", {"filePath": "tides.txt"}), answer(NOTE, ANSWER)]
    async with scripted_gateway(script, tmp_path) as gateway:
        dsd = {"npm": provider, "options": {"baseURL": f"{gateway.url}/v1", "apiKey": API_KEY}, "models": {gateway.model: {}}}
        config = {"model": f"dsd/{gateway.model}", "provider": {"dsd": dsd}, "enabled_providers": ["dsd"], "share": "disabled"}
        (project / "opencode.json").write_text(json.dumps(config))
        command = opencode, "run", "--format", "json", QUESTION
        events = json_lines(await gateway.namespace.run(*command, home=tmp_path, cwd=project, env=OPENCODE_OFFLINE))
        assert gateway.statuses() == {(route, 200)}
    [tool] = of_type("tool_use", events)
    assert NOTE in tool["part"]["state"]["output"]
    assert [event["part"]["text"] for event in of_type("text", events)] == [ANSWER]
    steps = [event["part"] for event in of_type("step_finish", events)]
    assert [step["reason"] for step in steps] == ["tool-calls", "stop"]
    counts = [step["tokens"] for step in steps]
    assert_prompts_are_cached([PromptUsage(each["input"] + each["cache"]["read"], each["cache"]["read"]) for each in counts])
