"""Reads Claude Code's settings. Each source overrides the one before: the environment, the user's files, `--settings`, and
an administrator's files."""

import json
import os
import sys
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from dsd_core.errors import UsageError
from dsd_core.system.written_text import read_text

MANAGED_DIRECTORY = Path(
    {"darwin": "/Library/Application Support/ClaudeCode", "win32": r"C:\Program Files\ClaudeCode"}.get(
        sys.platform, "/etc/claude-code"
    )
)


def users_settings() -> list[Mapping[str, Any]]:
    own = Path(os.environ.get("CLAUDE_CONFIG_DIR") or os.path.expanduser("~/.claude"))
    return list(_read([own / "settings.json", Path(".claude/settings.json"), Path(".claude/settings.local.json")]).values())


def managed_settings() -> dict[Path, Mapping[str, Any]]:
    return _read([MANAGED_DIRECTORY / "managed-settings.json", *sorted(MANAGED_DIRECTORY.glob("managed-settings.d/*.json"))])


def split_settings_flag(arguments: Sequence[str]) -> tuple[Mapping[str, Any], list[str]]:
    """Return the content of the user's `--settings`, and the other arguments. Claude Code reads only the last such flag."""
    value, others, words = "{}", [], iter(arguments)
    for word in words:
        if word == "--":
            others += [word, *words]
        elif word == "--settings":
            value = next(words, "")
        elif word.startswith("--settings="):
            value = word.partition("=")[2]
        else:
            others.append(word)
    with suppress(OSError, ValueError, RecursionError):
        if isinstance(settings := json.loads(value if value.lstrip().startswith("{") else read_text(Path(value))), dict):
            return settings, others
    raise UsageError("--settings is neither a JSON object nor a file with one", "correct it")


def section(settings: Mapping[str, Any], name: str) -> Mapping[str, Any]:
    found = settings.get(name)
    return found if isinstance(found, dict) else {}


def _read(files: Iterable[Path]) -> dict[Path, Mapping[str, Any]]:
    """Claude Code itself reports a file that it cannot read."""
    found: dict[Path, Mapping[str, Any]] = {}
    for file in files:
        with suppress(OSError, ValueError, RecursionError):
            if isinstance(settings := json.loads(file.read_bytes()), dict):
                found[file] = settings
    return found
