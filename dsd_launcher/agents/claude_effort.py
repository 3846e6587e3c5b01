"""Passes the gateway's default of reasoning on to Claude Code, which would otherwise override it with the effort `high`.

A number of tokens needs the effort `auto` in EFFORT_VARIABLE, under which `/effort` acts only from the next session.
"""

import os
from collections.abc import Mapping, Sequence
from typing import Any

from dsd_client.chat.reasoning_setting import OFF
from dsd_launcher.agents.claude_files import section, users_settings

EFFORT_VARIABLE = "CLAUDE_CODE_EFFORT_LEVEL"
LEVEL, SWITCH = "effortLevel", "alwaysThinkingEnabled"
LEVELS = {OFF: "low", "minimal": "low", "low": "low", "medium": "medium", "high": "high", "xhigh": "xhigh", "max": "xhigh"}
"""The nearest level that its settings take. A model that cannot stop reasoning gets the lowest instead."""


def effort_settings(default: str | None, model: str, arguments: Sequence[str]) -> dict[str, Any]:
    """Return what `--settings` needs for the reasoning setting `default`: nothing, if the user has set an effort.

    A level is only the session's first, so `/effort` changes it.
    """
    users_files = users_settings()
    has_flag = any(argument.partition("=")[0] == "--effort" for argument in arguments)
    if default is None or has_flag or os.environ.get(EFFORT_VARIABLE) or any(_has_effort(each, model) for each in users_files):
        return {}
    if default.isdecimal():  # It has no budget of its own. With `auto` it sends no effort, so the gateway's budget holds.
        return {"env": {EFFORT_VARIABLE: "auto"}}
    settings: dict[str, Any] = {LEVEL: LEVELS[default]} if default in LEVELS else {}
    if default == OFF and not any(SWITCH in each for each in users_files):
        settings[SWITCH] = False
    return settings


def _has_effort(settings: Mapping[str, Any], model: str) -> bool:
    """`/effort` saves its level for the model."""
    of_model = section(section(settings, "modelSettings"), model)
    return bool(settings.get(LEVEL) or of_model.get(LEVEL) or section(settings, "env").get(EFFORT_VARIABLE))
