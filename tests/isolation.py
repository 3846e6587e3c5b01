"""Importing this gives the process a home of the tests' own, so that no test reads the user's caches, models or settings.

It must come before huggingface_hub, which fixes its folders when it is imported. So pytest loads it as its first plugin. The
home outlasts a run, since it has the downloaded models.
"""

import os
from collections.abc import Mapping
from pathlib import Path

from tests.faults.builds import BUILDS, BUILDS_VARIABLE

FOLDERS = ("XDG_CACHE_HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME", "XDG_STATE_HOME", "APPDATA", "LOCALAPPDATA")
SETTINGS = ("DSD_", "OLLAMA_", "CLAUDE_CONFIG_DIR", "OTEL_", *FOLDERS)
"""How the variables begin that set DSD's options, or lead it to the user's files."""
HUB_SETTINGS = ("HF_HOME", "HF_HUB_CACHE", "HUGGINGFACE_HUB_CACHE", "HF_XET_CACHE", "HF_TOKEN", "HUGGING_FACE_HUB_TOKEN")
"""The hub's other variables stay, since they say how this machine reaches it."""
SWITCHES_OF_TESTS = ("DSD_TEST_", "DSD_LLAMA_LIBRARY", "DSD_SCREENSHOTS", "DSD_REWRITE_TRANSCRIPTS")


def isolated(environment: Mapping[str, str], builds: Path) -> dict[str, str]:
    """Return `environment` without the user's settings, and with a home in `builds`."""
    dropped = {name for name in environment if name.startswith(SETTINGS + HUB_SETTINGS)}
    dropped -= {name for name in environment if name.startswith(SWITCHES_OF_TESTS)}
    kept = {name: value for name, value in environment.items() if name not in dropped}
    registry = {"NPM_CONFIG_USERCONFIG": os.path.expanduser("~/.npmrc")}  # It says where the clients' packages come from.
    home = dict.fromkeys(("HOME", "USERPROFILE"), str(builds / "home"))
    return registry | kept | home | {BUILDS_VARIABLE: str(builds)}


if os.environ.get("HOME") != str(BUILDS / "home"):
    _environment = isolated(os.environ, BUILDS)
    os.environ.clear()
    os.environ.update(_environment)
    (BUILDS / "home").mkdir(parents=True, exist_ok=True)
