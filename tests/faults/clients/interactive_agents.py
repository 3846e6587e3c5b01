"""The differences between the coding agents in a terminal, and a session of one that `dsd launch` has started.

The agents keep their permission prompts. Their settings here answer the questions of a first start, and stop animations,
which would take a core. Codex still tries to reach other machines, which the network namespace prevents.
"""

import json
import os
import sys
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from testbed.processes import run_to_end
from tests.faults.clients.isolated_gateway import API_KEY, IsolatedGateway
from tests.faults.clients.scripted_model import Step, answer, call, first
from tests.faults.clients.terminal import Terminal, open_terminal
from tests.faults.clients.test_coding_agents import CODEX_OFFLINE, OPENCODE_OFFLINE
from tests.releases import ROOT

DELEGATE, TASK, REPORT, REPORTED = "Ask a colleague.", "Look up the tide table.", "It says 06:42.", "My colleague has reported."
TITLES = [
    first(Step("You are naming a coding session", ['{"title": "Tides"}'])),
    first(Step("single-line task title", ['{"title": "Find the tide"}'])),
    first(Step("You are a title generator", ["The time of high tide"])),
]
"""Each agent asks for a title beside its first request. These steps come last, since that prompt quotes the user's."""
CODEX_SETTINGS = """
tui.animations = false
tool_output_token_limit = 20000  # One command can then fill the context.

[projects."{project}"]
trust_level = "trusted"
"""


@dataclass(frozen=True)
class InteractiveAgent:
    name: str
    files: Callable[[Path], Mapping[str, str]]
    """The user's settings, by their path in the home, for a project's directory."""
    ready: str
    """A pattern of the screen on which it first takes input."""
    busy: str
    """A pattern that its screen has until a turn is over."""
    shell: tuple[str, str]
    """The tool that runs a command, and that argument's name."""
    asking: Mapping[str, Any]
    """Further arguments, with which a command needs permission."""
    permission_prompt: str
    interrupt: tuple[str, ...]
    delegate: tuple[str, Mapping[str, Any]]
    compaction_cue: str

    def run(self, cue: str, command: str, purpose: str = "", **more: Any) -> Step:
        tool, argument = self.shell
        return call(cue, tool, {argument: command, **more}, purpose)

    def delegation(self) -> list[Step]:
        """Return the steps of a parent and its subagent. A parent that is not blocked meanwhile ends its turn."""
        delegating = call(DELEGATE, *self.delegate)
        waiting = answer(delegating.pieces[-1], "I await the report.")
        return [first(step) for step in (delegating, answer(TASK, REPORT), waiting, answer(REPORT, REPORTED))]


CLAUDE = InteractiveAgent(
    "claude",
    files=lambda project: {
        ".claude.json": json.dumps(
            {"hasCompletedOnboarding": True, "projects": {str(project): {"hasTrustDialogAccepted": True}}}
        ),
        ".claude/settings.json": json.dumps({"prefersReducedMotion": True}),
    },
    ready="for shortcuts",
    busy="esc to interrupt",
    shell=("Bash", "command"),
    asking={},
    permission_prompt=r"Do you want to proceed\?\s+❯ 1. Yes\n",
    interrupt=("Escape",),
    delegate=("Agent", {"description": "Tides", "prompt": TASK}),
    compaction_cue="create a detailed summary of the conversation",
)
CODEX = InteractiveAgent(
    "codex",
    files=lambda project: {".codex/config.toml": CODEX_OFFLINE + CODEX_SETTINGS.format(project=project)},
    ready="scripted default",
    busy="esc to interrupt",
    shell=("exec_command", "cmd"),
    asking={"sandbox_permissions": "require_escalated", "justification": "May I?"},  # Within its sandbox it asks nothing.
    permission_prompt=r"(?s)Would you like to run the following command\?.*› 1. Yes, proceed",
    interrupt=("Escape",),
    delegate=("multi_agent_v1__spawn_agent", {"message": TASK}),
    compaction_cue="CONTEXT CHECKPOINT COMPACTION",
)
OPENCODE = InteractiveAgent(
    "opencode",
    files=lambda project: {
        "project/opencode.json": json.dumps({"permission": {"bash": {"touch *": "ask"}}}),  # By default it asks nothing.
        ".local/state/opencode/kv.json": json.dumps({"animations_enabled": False}),
    },
    ready="Ask anything",
    busy="esc interrupt|esc again",
    shell=("bash", "command"),
    asking={},
    permission_prompt=r"(?s)Permission required.*Allow once",
    interrupt=("Escape", "Escape"),
    delegate=("task", {"description": "Tides", "prompt": TASK, "subagent_type": "general"}),
    compaction_cue="You are a context summarization agent",
)
AGENTS = [CLAUDE, CODEX, OPENCODE]


@asynccontextmanager
async def launched(agent: InteractiveAgent, program: Path, gateway: IsolatedGateway, home: Path) -> AsyncIterator[Terminal]:
    """Start the installed `program` in `home`/project, and yield its terminal once it takes input."""
    project = home / "project"
    await run_to_end("git", "init", "--quiet", project)
    for name, text in agent.files(project).items():
        (home / name).parent.mkdir(parents=True, exist_ok=True)
        (home / name).write_text(text)
    env = {"PATH": f"{program.parent}:{os.environ['PATH']}", "PYTHONPATH": str(ROOT), "DSD_API_KEY": API_KEY}
    env |= {**OPENCODE_OFFLINE, "CLAUDE_CODE_DISABLE_OFFICIAL_MARKETPLACE_AUTOINSTALL": "1"}
    command = sys.executable, "-m", "dsd_launcher", "launch", "--url", gateway.url, agent.name
    async with open_terminal(gateway.namespace, *command, home=home, cwd=project, env=env) as terminal:
        await terminal.shows(agent.ready)
        yield terminal
