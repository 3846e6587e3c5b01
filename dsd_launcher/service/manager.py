"""The interface of the service managers, and their shared code."""

import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Protocol

from dsd_core.errors import DsdError

TOOL_SECONDS = 60.0
STOP_SECONDS = 50
"""How long the manager lets `dsd up` drain before it kills it."""


class ServiceFailed(DsdError):
    """The service manager is missing, or has refused."""


class Manager(Protocol):
    """One platform's service manager. Its methods raise ServiceFailed or OSError."""

    description: str
    """The kind of service, such as "a systemd user unit"."""
    file: Path
    """The service's definition. It exists exactly while the service is installed."""

    def definition(self, command: Sequence[str]) -> bytes:
        """Return the content of `file` for a service that runs `command`."""

    def register(self) -> None:
        """Make the manager run `file` now and at every login, in place of an earlier version."""

    def unregister(self) -> None: ...


def run_tool(*command: str, may_fail: bool = False) -> None:
    """Run a service manager's command. Raises ServiceFailed with its own message."""
    try:
        # Not a pipe: a process that the tool starts could inherit it, and the read would never end.
        with tempfile.TemporaryFile("w+", errors="replace") as output:
            done = subprocess.run(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, timeout=TOOL_SECONDS)
            output.seek(0)
            message = " ".join(output.read().split())
    except (OSError, subprocess.TimeoutExpired) as error:
        cause = "it is not installed" if isinstance(error, FileNotFoundError) else str(error)
    else:
        if done.returncode == 0:
            return
        cause = message or f"exit code {done.returncode}"
    if not may_fail:
        raise ServiceFailed(f"{command[0]} failed ({cause})", "add `dsd up --no-browser` to your login programs instead")
