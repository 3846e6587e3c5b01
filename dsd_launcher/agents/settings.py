"""Points each coding agent at a gateway for one run. The key is never on a command line, which others can read."""

import json
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import urlsplit

from dsd_core.errors import UsageError
from dsd_core.network.private_json import write_json
from dsd_launcher.agents.claude_effort import effort_settings
from dsd_launcher.agents.claude_files import section, split_settings_flag
from dsd_launcher.agents.claude_routing import NO_UPLOADS, routing_variables, users_variables

KEY_VARIABLE = "DSD_AGENT_KEY"
OPENCODE_VARIABLE = "OPENCODE_CONFIG_CONTENT"
MAX_OUTPUT_TOKENS = 32_000
"""The tokens that the agents keep free for an answer by default, even in a context that is hardly longer."""
SILENCE_MS = 30 * 60 * 1000
"""How long a stream may be silent before the agent sends its request again. Claude Code accepts no more."""
SUBAGENT_WAIT_MS = 24 * 60 * 60 * 1000
"""How long Claude Code's subagent may wait for a token. A large model on CPUs prefills a long conversation for hours."""


@dataclass(frozen=True, slots=True)
class Endpoint:
    url: str
    key: str = field(repr=False)
    model: str
    context_length: int
    takes_images: bool
    max_positions: int
    """The model's own context length, which no swarm exceeds."""
    reasoning: str | None = None
    """The gateway's default reasoning setting, if it has one."""

    @property
    def output_tokens(self) -> int:
        return min(MAX_OUTPUT_TOKENS, self.context_length // 4)


Settings = tuple[list[str], dict[str, str]]
"""All arguments of the agent, and the environment variables."""


@dataclass(frozen=True, slots=True)
class Agent:
    npm_package: str
    min_context: int
    """The tokens for its first prompt, the context that it keeps free, and a few files."""
    configure: Callable[[Endpoint, Path, Sequence[str]], Settings]

    def settings(self, endpoint: Endpoint, directory: Path, arguments: Sequence[str] = ()) -> Settings:
        """Return the settings for a run with the user's `arguments`. This may write into DSD's `directory`."""
        arguments, environment = self.configure(endpoint, directory, arguments)
        return arguments, _without_proxy(endpoint, os.environ) | environment


def _without_proxy(endpoint: Endpoint, variables: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that add the gateway to the hosts which `variables` exempt from a proxy."""
    hosts = variables.get("no_proxy") or variables.get("NO_PROXY"), urlsplit(endpoint.url).hostname
    return dict.fromkeys(("NO_PROXY", "no_proxy"), ",".join(filter(None, hosts)))


def _claude(endpoint: Endpoint, directory: Path, users_arguments: Sequence[str]) -> Settings:
    given, arguments = split_settings_flag(users_arguments)
    variables = users_variables(given)
    environment = {
        **routing_variables(endpoint.url, variables),
        **_without_proxy(endpoint, variables),
        "ANTHROPIC_AUTH_TOKEN": endpoint.key,
        "ANTHROPIC_API_KEY": "",
        **{f"ANTHROPIC_DEFAULT_{tier}_MODEL": endpoint.model for tier in ("FABLE", "OPUS", "SONNET", "HAIKU")},
        **dict.fromkeys(("ANTHROPIC_MODEL", "ANTHROPIC_SMALL_FAST_MODEL", "CLAUDE_CODE_SUBAGENT_MODEL"), endpoint.model),
        "CLAUDE_CODE_MAX_CONTEXT_TOKENS": str(endpoint.context_length),
        "CLAUDE_CODE_MAX_OUTPUT_TOKENS": str(endpoint.output_tokens),
        "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1",
        "CLAUDE_STREAM_IDLE_TIMEOUT_MS": str(SILENCE_MS),
        # These two timers do not count keep-alives, although a queue and a long prefill send nothing else.
        "CLAUDE_ENABLE_STREAM_WATCHDOG": "0",
        "CLAUDE_ASYNC_AGENT_STALL_TIMEOUT_MS": str(SUBAGENT_WAIT_MS),
    }
    effort = effort_settings(endpoint.reasoning, endpoint.model, users_arguments)
    environment |= effort.get("env", {})
    # The user's settings.json overrides the environment, and may name another server. Only --settings overrides that.
    file = directory / "claude-settings.json"
    # Auto mode has Anthropic's server approve commands. Without it, Claude Code asks the user.
    fixed = {**NO_UPLOADS, "disableAutoMode": "disable", "env": {**section(given, "env"), **environment}}
    write_json(file, {**effort, **given, **fixed})
    return ["--settings", str(file), *arguments], environment


def _codex(endpoint: Endpoint, directory: Path, users_arguments: Sequence[str]) -> Settings:
    values = {
        "model": endpoint.model,
        "model_context_window": endpoint.context_length,
        "model_provider": "dsd",
        "model_providers.dsd.name": "DSD",
        "model_providers.dsd.base_url": f"{endpoint.url}/v1",
        "model_providers.dsd.env_key": KEY_VARIABLE,
        "model_providers.dsd.stream_idle_timeout_ms": SILENCE_MS,  # It does not count the keep-alives of a switch of models.
    }
    arguments = [word for key, value in values.items() for word in ("-c", f"{key}={json.dumps(value, ensure_ascii=False)}")]
    return [*arguments, *users_arguments], {KEY_VARIABLE: endpoint.key}


def _opencode(endpoint: Endpoint, directory: Path, users_arguments: Sequence[str]) -> Settings:
    model = {
        "limit": {"context": endpoint.context_length, "output": endpoint.output_tokens},
        # Every model takes PDFs, as their text. opencode withholds each kind of file that is not listed here.
        "modalities": {"input": ["text", "image", "pdf"] if endpoint.takes_images else ["text", "pdf"], "output": ["text"]},
    }
    options, name = {"baseURL": f"{endpoint.url}/v1", "apiKey": endpoint.key}, f"dsd/{endpoint.model}"
    provider = {"npm": "@ai-sdk/openai-compatible", "name": "DSD", "options": options, "models": {endpoint.model: model}}
    config = {"model": name, "small_model": name, "provider": {"dsd": provider}, "enabled_providers": ["dsd"]}
    config["share"] = "disabled"  # "auto" would upload each conversation to its makers' servers.
    try:  # The user's own may hold the permissions, without which opencode asks nothing.
        merged = json.loads(os.environ.get(OPENCODE_VARIABLE) or "{}") | config
    except (ValueError, TypeError):
        raise UsageError(f"{OPENCODE_VARIABLE} is not a plain JSON object", "move its settings to opencode.json") from None
    return list(users_arguments), {OPENCODE_VARIABLE: json.dumps(merged)}


AGENTS = {
    "claude": Agent("@anthropic-ai/claude-code", 65_536, _claude),
    "codex": Agent("@openai/codex", 32_768, _codex),
    "opencode": Agent("opencode-ai", 32_768, _opencode),
}
