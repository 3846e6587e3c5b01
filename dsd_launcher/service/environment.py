"""Carries the shell's settings over to the service, which would otherwise download the weights again to another cache.

They may include a hub token or an API key, so they go into a private file and not into the service's definition.
"""

import json
import os
import sys
from contextlib import suppress
from pathlib import Path

from dsd_core.errors import UsageError
from dsd_core.network import private_file
from dsd_core.network.private_json import MAX_FILE_BYTES, write_json
from dsd_core.system.data_dirs import SERVICE_ENVIRONMENT_FILE

READ_AT_EXEC = ("LD_", "DYLD_", "GLIBC_TUNABLES", "PYTHONPATH")
"""The dynamic linker and Python read these as a process starts, and never again."""


def save_environment(directory: Path) -> list[str]:
    """Save this process's variables, and return the names of those that the service had before and now lacks."""
    from dsd_launcher.service.variables import service_variables  # A starting service must import no library yet.

    earlier: dict[str, str] = {}
    with suppress(UsageError):  # Saving is the remedy for a damaged file.
        earlier = _read(directory)
    kept = service_variables(os.environ)
    write_json(directory / SERVICE_ENVIRONMENT_FILE, kept)
    return sorted(name for name, value in earlier.items() if value and not kept.get(name))


def restore_environment(directory: Path) -> None:
    """Add the saved variables to this process's environment. Raises UsageError if the file is damaged."""
    os.environ.update(_read(directory))


def enter_environment(directory: Path) -> None:
    """Restore the saved variables, and start this program again if one of them counts only at its start.

    Call it before any import of a library, since those read their variables as they are imported.
    """
    before = dict(os.environ)
    restore_environment(directory)
    changed = (name for name, value in os.environ.items() if before.get(name) != value)
    # On Windows, exec ends the process that the Task Scheduler watches, and libraries follow PATH at any time.
    if sys.platform != "win32" and any(name.startswith(READ_AT_EXEC) for name in changed):
        os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])


def _read(directory: Path) -> dict[str, str]:
    with suppress(ValueError, RecursionError):
        saved = json.loads(private_file.read(directory / SERVICE_ENVIRONMENT_FILE, MAX_FILE_BYTES) or "{}")
        if isinstance(saved, dict) and all(isinstance(value, str) for value in saved.values()):
            return saved
    raise UsageError(f"{directory / SERVICE_ENVIRONMENT_FILE} is damaged", "run `dsd service install` again")
