"""Runs the programs of an upgrade: git, uv or pip, and the new version."""

import re
import subprocess
from collections.abc import Mapping
from pathlib import Path

from dsd_core.errors import DsdError
from dsd_core.system.proxies import environment_for_tools, without_credentials

STEP_SECONDS = 4 * 3600.0
"""The time limit of a step, which is enough for PyTorch's GPU build at 2 Mbit/s."""


class UpgradeFailed(DsdError):
    """An upgrade has failed before it changed the installed version."""

    def __init__(self, what: str, cause: str) -> None:
        super().__init__(f"cannot {what}: {without_credentials(cause)}", "the installed version is unchanged")


def run_step(what: str, *command: str | Path, directory: Path | None = None, variables: Mapping[str, str] | None = None) -> str:
    """Run a program and return its stdout. Raises UpgradeFailed with the first and the last line of its error."""
    environment = {**environment_for_tools(), **(variables or {})}
    try:
        done = subprocess.run(
            command, cwd=directory, env=environment, input="", capture_output=True, text=True, errors="replace",
            timeout=STEP_SECONDS,
        )  # fmt: skip
    except FileNotFoundError:
        raise UpgradeFailed(what, f"{Path(command[0]).name} is not installed") from None
    except subprocess.TimeoutExpired:
        raise UpgradeFailed(what, f"it has not ended in {STEP_SECONDS / 3600:.0f} hours") from None
    if done.returncode == 0:
        return done.stdout.strip()
    lines = [line.strip() for line in done.stderr.splitlines() if not re.match(r"Traceback|\s*(hint:|warning:|$)", line)]
    ends = lines[-1:] if done.stderr.startswith("Traceback") else lines[:1] + lines[1:][-1:]
    raise UpgradeFailed(what, " ... ".join(ends) or f"exit code {done.returncode}")
