"""Real agents get an answer after endless reasoning, and Claude Code follows the gateway's default under `dsd launch`."""

import json
import os
import sys

import pytest
import pytest_asyncio

from dsd_client.gateway.engine import preprocessor
from tests.faults.clients.interactive_agents import CLAUDE, TITLES, launched
from tests.faults.clients.isolated_gateway import API_KEY, scripted_gateway
from tests.faults.clients.scripted_model import CHAT_TEMPLATE, Step, answer
from tests.faults.clients.test_coding_agents import ANSWER, QUESTION, ask_claude, ask_codex, claude, codex, project  # noqa: F401 (fixtures)
from tests.releases import ROOT

pytestmark = pytest.mark.faults("agents")

AGAIN, REPEATED = "Say it once more.", "I have said it."
LIMIT = 1024
TEMPLATE = "{% if enable_thinking is not false %}Effort: {{ reasoning_effort }}.{% endif %}" + CHAT_TEMPLATE


@pytest.fixture(scope="module")
def saved():
    """The gateway's default is its last item."""
    return [None]


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def gateway(smollm2, quiet, tmp_path_factory, saved):
    script = [answer(QUESTION, ANSWER), answer(AGAIN, REPEATED), *TITLES]
    async with scripted_gateway(script, tmp_path_factory.mktemp("model"), TEMPLATE, reasoning=lambda: saved[-1]) as running:
        yield running


@pytest.fixture
def rendered(monkeypatch):
    """The switch, effort and budget of each request that has tools, which a title's has not."""
    seen, prepare_chat = [], preprocessor.prepare_chat

    def record(client, request, **options):
        variables = request.template
        if request.tools.told:
            seen.append(tuple(variables.get(name) for name in ("enable_thinking", "reasoning_effort", "reasoning_budget")))
        return prepare_chat(client, request, **options)

    monkeypatch.setattr(preprocessor, "prepare_chat", record)
    return seen


@pytest.mark.parametrize(
    ("default", "arguments", "expected"),
    [
        ("low", [], (True, "low", None)),
        ("2000", [], (True, None, 2000)),
        ("off", [], (False, "low", None)),
        ("2000", ["--effort", "medium"], (True, "medium", None)),
    ],
)
async def test_claude_code_gets_the_default(claude, project, gateway, saved, rendered, default, arguments, expected):  # noqa: F811
    saved.append(default)
    env = {"PATH": f"{claude.parent}:{os.environ['PATH']}", "PYTHONPATH": str(ROOT), "DSD_API_KEY": API_KEY}
    command = sys.executable, "-m", "dsd_launcher", "launch", "--url", gateway.url, "claude", *arguments
    asked = "-p", "--output-format", "json", QUESTION
    printed = await gateway.namespace.run(*command, *asked, home=project.parent, cwd=project, env=env)
    assert (json.loads(printed)["result"], rendered) == (ANSWER, [expected])


async def test_the_effort_command_wins_now_and_in_the_next_session(claude, gateway, saved, rendered, tmp_path):  # noqa: F811
    saved.append("low")
    async with launched(CLAUDE, claude, gateway, tmp_path) as terminal:
        await terminal.submit(QUESTION)
        await terminal.shows(ANSWER)
        await terminal.hides(CLAUDE.busy)
        await terminal.submit("/effort medium")
        await terminal.shows("Yes, switch to medium")
        await terminal.press("Enter")
        await terminal.until(lambda: "medium" in (tmp_path / ".claude/settings.json").read_text())
        await terminal.submit(AGAIN)
        await terminal.shows(REPEATED)
    env = {"PATH": f"{claude.parent}:{os.environ['PATH']}", "PYTHONPATH": str(ROOT), "DSD_API_KEY": API_KEY}
    command = sys.executable, "-m", "dsd_launcher", "launch", "--url", gateway.url, "claude", "-p", QUESTION
    await gateway.namespace.run(*command, home=tmp_path, cwd=tmp_path / "project", env=env)
    assert [effort for _, effort, _ in rendered] == ["low", "medium", "medium"]


@pytest.mark.parametrize("agent", ["claude", "codex"])
async def test_one_request_gets_an_answer_after_endless_reasoning(agent, request, smollm2, project, tmp_path):  # noqa: F811
    endless = Step(QUESTION, ["<think>", " Or else, perhaps"], is_endless=True)
    closed = Step("No prompt has this cue.", ["</think>", ANSWER])
    program = request.getfixturevalue(agent)
    async with scripted_gateway([endless, closed], tmp_path, max_new_tokens=LIMIT) as gateway:
        if agent == "claude":
            final, _ = await ask_claude(program, gateway, project, CLAUDE_CODE_MAX_OUTPUT_TOKENS=str(LIMIT))
        else:
            final, _ = await ask_codex(program, gateway, project)
        assert (final, gateway.total("dsd_gateway_answers_total")) == (ANSWER, 1)
