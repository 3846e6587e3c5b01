"""Keeps Claude Code from sending a prompt anywhere but to the gateway, whatever its user has set."""

import os
from collections.abc import Mapping
from typing import Any

from dsd_core.errors import UsageError
from dsd_launcher.agents.claude_files import managed_settings, section, users_settings

SWITCH_PREFIX = "CLAUDE_CODE_USE_"
PROVIDERS = ("BEDROCK", "VERTEX", "FOUNDRY", "MANTLE", "ANTHROPIC_AWS", "ANTHROPIC_GOOGLE_CLOUD", "GATEWAY")
"""The providers of version 2.1.358. Any other switch with SWITCH_PREFIX counts as a later one, unless in LOCAL_SWITCHES."""
LOCAL_SWITCHES = ("CLAUDE_CODE_USE_POWERSHELL_TOOL", "CLAUDE_CODE_USE_NATIVE_FILE_SEARCH")
SOCKET_VARIABLE = "ANTHROPIC_UNIX_SOCKET"
"""This variable sends all requests to a socket, whatever their URL."""
NO_UPLOADS = {"remoteControlAtStartup": False, "autoUploadSessions": False}
"""The settings that would copy each conversation to its makers' servers."""


def users_variables(given: Mapping[str, Any]) -> dict[str, str]:
    """Return the variables that Claude Code would run with, if `given` were its `--settings`."""
    variables = dict(os.environ)
    for settings in (*users_settings(), given):
        variables |= {name: str(value) for name, value in section(settings, "env").items()}
    return variables


def routing_variables(url: str, variables: Mapping[str, str]) -> dict[str, str]:
    """Return what overrides the user's `variables`. Raises UsageError if an administrator's settings override that too."""
    for file, settings in managed_settings().items():
        for name, value in section(settings, "env").items():
            is_on = str(value).lower() not in ("", "0", "false")
            if is_on and (_selects_provider(name) or (name == "ANTHROPIC_BASE_URL" and value != url)):
                raise UsageError(f"{name} in {file} would send the prompts to another server", "have it removed there")
    known = SOCKET_VARIABLE, *(SWITCH_PREFIX + provider for provider in PROVIDERS)
    return {**dict.fromkeys((*known, *filter(_selects_provider, variables)), ""), "ANTHROPIC_BASE_URL": url}


def _selects_provider(name: str) -> bool:
    return name == SOCKET_VARIABLE or (name.startswith(SWITCH_PREFIX) and name not in LOCAL_SWITCHES)
