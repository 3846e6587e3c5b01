"""Finds the template variables that shape a chat's earlier text, so that a miss of the prefix cache can name a changed one."""

from collections.abc import Mapping
from typing import Any

from dsd_client.chat.reasoning_setting import AMOUNTS, SWITCHES
from dsd_client.processing.reasoning_effort import with_accepted_effort
from dsd_core.errors import UsageError
from dsd_engine.chat.reasoning_formats import PROBE_ANSWER, PROBE_QUESTION
from dsd_engine.chat.template import apply_template

REASONING = "the reasoning effort"
"""The name of all variables together that switch reasoning or set its amount."""


def prompt_settings(tokenizer: Any, variables: Mapping[str, Any]) -> dict[str, int]:
    """Return a hash of each setting's effect on a short chat, by its name in a message.

    A setting is left out if it has the default's effect, or changes only the start of the next turn.
    """
    groups: dict[str, dict[str, Any]] = {}
    for name, value in variables.items():
        setting = REASONING if name in (*SWITCHES, *AMOUNTS) else f"the template variable {name}"
        groups.setdefault(setting, {})[name] = value
    usual = _earlier_text(tokenizer, {}) if groups else None
    texts = {setting: _earlier_text(tokenizer, group) for setting, group in groups.items()}
    return {setting: hash(text) for setting, text in texts.items() if text != usual}


def _earlier_text(tokenizer: Any, variables: Mapping[str, Any]) -> str | None:
    accepted = with_accepted_effort(tokenizer, {**variables, "add_generation_prompt": False})
    try:
        text = apply_template(tokenizer, [PROBE_QUESTION, PROBE_ANSWER, PROBE_QUESTION], **accepted)
    except UsageError:
        return None
    return text.rpartition(PROBE_QUESTION["content"])[0]
